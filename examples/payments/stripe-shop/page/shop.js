// Card numbers and IBANs go only to Stripe. Data enters the page only as text, never as HTML.

const POLL_INTERVAL_MS = 2000;
const STATES = {
  pending: "waiting for the payment",
  authenticating: "waiting for your bank",
  paid: "paid",
  shipped: "shipped",
  unpaid: "not paid",
  refunded: "not shipped",
};

const element = (id) => document.getElementById(id);
const say = (text) => { element("message").textContent = text; };
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const euros = (cents) => `€${(cents / 100).toFixed(2)}`;

async function get(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error(`The shop answered ${response.status}.`);
  return response.json();
}

const catalog = await get("/catalog");
for (const { item, cents } of catalog.products) {
  element("item").add(new Option(`${item}, ${euros(cents)}`, item));
}

const stripe = Stripe(catalog.publishable_key);
const inputs = {
  card: stripe.elements().create("card"),
  sepa_debit: stripe.elements().create("iban", { supportedCountries: ["SEPA"] }),
};
inputs.card.mount("#card");
inputs.sepa_debit.mount("#iban");
element("type").onchange = ({ target }) => {
  element("card").hidden = target.value !== "card";
  element("debit").hidden = target.value === "card";
};

element("checkout").onsubmit = async (event) => {
  event.preventDefault();
  element("fields").disabled = true;
  say("");
  await buy().catch((error) => say(error.message));
  element("fields").disabled = false;
};
element("fields").disabled = false;

async function buy() {
  const type = element("type").value;
  const billing_details = { name: element("name").value, email: element("email").value };
  const created = await stripe.createPaymentMethod({ type, [type]: inputs[type], billing_details });
  if (created.error) throw created.error;

  const form = { item: element("item").value, payment_method: created.paymentMethod.id, payment_type: type };
  const response = await checkout(form);
  const { id, state } = await response.json().catch(() => ({}));
  if (id) say(`Your order has the number ${id}.`);
  else say(state === "unavailable" ? "This item is sold out." : `The shop answered ${response.status}.`);
}

// An error is not the end of a purchase, and a new key would buy again. So each attempt has the
// same key.
async function checkout(form) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": crypto.randomUUID() };
  for (let backoff = 1000, isRetry = false; ; backoff = Math.min(2 * backoff, 30000), isRetry = true) {
    const response = await fetch("/orders", { method: "POST", headers, body: JSON.stringify(form) }).catch(() => null);
    // The purchase goes on after a 408. A proxy can reject a retry although the first attempt has bought.
    const isOpen = (status) => status >= 500 || [408, 409].includes(status) || (isRetry && status === 429);
    if (response && !isOpen(response.status)) return response;
    say("We are working on your order. Please do not order again.");
    await sleep(backoff);
  }
}

// The workflow learns the result from Stripe, not from this page.
async function authenticate(order) {
  const { client_secret } = await get(`/orders/${order.id}/client-secret`);
  const { error } = await stripe.handleNextAction({ clientSecret: client_secret });
  if (error) throw error;
}

function row(order) {
  const row = document.createElement("li");
  row.textContent = `Order ${order.id}: ${order.item}, ${euros(order.cents)}, ${STATES[order.state]}`;
  if (order.refunded_cents > 0) row.append(`, ${euros(order.refunded_cents)} refunded`);
  if (order.state === "authenticating") {
    const button = row.appendChild(document.createElement("button"));
    button.textContent = "Confirm with your bank";
    button.onclick = () => authenticate(order).catch((error) => say(error.message));
  }
  return row;
}

// The list is replaced only after a change, so that its button keeps the focus.
for (let shown; ; await sleep(POLL_INTERVAL_MS)) {
  const orders = await get("/orders").catch(() => null);
  if (!orders || JSON.stringify(orders) === shown) continue;
  shown = JSON.stringify(orders);
  element("orders").replaceChildren(...orders.map(row));
}
