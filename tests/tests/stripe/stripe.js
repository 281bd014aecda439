// Stands in for Stripe.js. An element is a text field for the id of a payment method.
window.Stripe = () => ({
  elements: () => ({
    create() {
      const input = document.createElement("input");
      return { input, mount: (selector) => document.querySelector(selector).append(input) };
    },
  }),
  async createPaymentMethod(data) {
    const { input } = data[data.type];
    const id = input.value;
    input.value = "";
    return { paymentMethod: { id } };
  },
  async handleNextAction({ clientSecret }) {
    await fetch("/authenticate", { method: "POST", body: clientSecret });
    return {};
  },
});
