CREATE TABLE plain (id text NOT NULL, event_type text NOT NULL, body bytea NOT NULL);
CREATE TABLE invoices (order_id bigint NOT NULL);
