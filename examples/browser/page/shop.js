import { operation } from "./idempotent.js";
import { credentials, logIn } from "./login.js";

const ORDERS_URL = "/orders";

const element = (id) => document.getElementById(id);
const { user } = await credentials({ refresh: false });

// The text names the item of the result, which can differ from the item in the form.
function describe({ state, data, reply, retry }) {
  if (state === "done") return `You have ordered ${data.item}, with the number ${reply.body.id}.`;
  if (state === "accepted") return `We are still working on your order of ${data.item}.`;
  if (state === "failed") {
    const reason = reply.status === 402 ? "your card was declined" : `the status is ${reply.status}`;
    return `Your order of ${data.item} has failed: ${reason}.`;
  }
  const doubt = `We do not know yet whether you have ordered ${data.item}.`;
  if (state === "blocked") return `Your new order was not sent. ${doubt}`;
  if (!retry) return `${doubt} Please check your orders.`;
  if (reply?.status === 401) return `${doubt} Please log in as ${user}, and try again.`;
  return `${doubt} You can safely try again.`;
}

function say(state, text) {
  element("message").dataset.state = state;
  element("message").textContent = text;
}

// While a request is kept, the user must retry or discard it before the next order.
function show(result) {
  const isKept = Boolean(result?.discard);
  say(result?.state ?? "idle", result ? describe(result) : "");
  element("fields").disabled = isKept;
  element("choice").hidden = !isKept;
  element("retry").hidden = !result?.retry;
  element("retry").onclick = () => perform(result.retry);
  element("discard").onclick = () => {
    result.discard();
    element("form").reset();
    show(null);
  };
  // A response can arrive between the two clicks of a double click. The second finds an empty form.
  if (result?.state === "done") element("form").reset();
  // A key that is pressed twice must not discard a request.
  element(result?.retry ? "retry" : isKept ? "message" : "item").focus();
}

async function perform(action) {
  say("sending", "We are sending your order. You may reload the page.");
  element("fields").disabled = true;
  element("choice").hidden = true;
  await action().then(show, (error) => {
    say("error", `This browser cannot keep your order, so it was not sent: ${error.message}`);
  });
  await listOrders();
}

async function readOrders(refresh) {
  const login = await credentials({ refresh });
  if (login.user !== user) throw new Error(`Please log in as ${user}.`);
  const response = await fetch(ORDERS_URL, { headers: login.headers });
  if (!response.ok) throw new Error(`The shop answered ${response.status}.`);
  return response.json();
}

async function listOrders() {
  try {
    // The token may have expired.
    const orders = await readOrders(false).catch(() => readOrders(true));
    const row = ({ id, item }) => {
      const row = document.createElement("li");
      row.textContent = `Order ${id}: ${item}`;
      return row;
    };
    element("orders").replaceChildren(...orders.map(row));
    element("no-orders").textContent = orders.length > 0 ? "" : "You have no orders yet.";
  } catch (error) {
    // An old list could make the user order again.
    element("orders").replaceChildren();
    element("no-orders").textContent = `Your orders cannot be shown. ${error.message}`;
  }
}

element("lose").onclick = async () => {
  const response = await fetch("/lose-responses", { method: "POST" });
  const seconds = await response.json();
  const end = new Date(Date.now() + 1000 * seconds).toLocaleTimeString();
  element("loss").textContent = `Responses are lost for ${seconds} seconds, until ${end}.`;
};

for (const button of document.querySelectorAll("[data-user]")) {
  button.hidden = Boolean(button.dataset.user) === Boolean(user);
  button.onclick = () => {
    logIn(button.dataset.user);
    location.reload();
  };
}

if (user) {
  element("user").textContent = `You are ${user}.`;
  element("shop").hidden = false;

  const order = operation("order", user, credentials);
  element("form").onsubmit = (event) => {
    event.preventDefault();
    perform(() => order.send("POST", ORDERS_URL, { item: element("item").value }));
  };
  // The page asks before it sends a kept request, because the user may have bought elsewhere.
  perform(async () => order.kept());
}
