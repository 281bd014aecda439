// The pages also work without this script.

// "Back" can restore a page from the back/forward cache, even with `Cache-Control: no-store`. Its
// old state stays hidden while the reload is on its way.
addEventListener("pageshow", (event) => {
  if (event.persisted) {
    document.querySelector("main").hidden = true;
    location.reload();
  }
});

// Browsers offer the clipboard only over HTTPS and on loopback addresses.
for (const button of document.querySelectorAll(".copyable button")) {
  button.hidden = !navigator.clipboard;
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(button.previousElementSibling.textContent);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  });
}

const selectAll = document.getElementById("select-all");
if (selectAll) {
  const boxes = [...selectAll.form.querySelectorAll("input[name=id]")];
  selectAll.parentElement.hidden = false;
  selectAll.form.addEventListener("change", (event) => {
    if (event.target === selectAll) {
      boxes.forEach((box) => (box.checked = selectAll.checked));
    }
    selectAll.checked = boxes.every((box) => box.checked);
  });
}

// The second click of a double click would replace the report of the first one. The form is free
// again after a while, because the operator may have stopped a slow request.
for (const form of document.querySelectorAll("form[method=post]")) {
  let sentAt = -Infinity;
  form.addEventListener("submit", (event) => {
    if (event.timeStamp - sentAt < 5000) {
      event.preventDefault();
    } else {
      sentAt = event.timeStamp;
    }
  });
}

// A browser sends a form again when its response is reloaded, and shows an error when "Back" leads
// to it. Replacing the entry in the history turns both into a plain read of the page.
const isFormResponse = "formResponse" in document.body.dataset;
if (isFormResponse) {
  history.replaceState(null, "", location.href);
}

// A lookup changes nothing, so a reload and "Back" repeat it. Its key and its caller must stay out
// of the address. The session storage carries them to the result, whose history entry keeps them.
const sentLookup = sessionStorage.getItem("idempotency-lookup");
sessionStorage.removeItem("idempotency-lookup");
const rememberLookup = (form) =>
  sessionStorage.setItem("idempotency-lookup", JSON.stringify([...new FormData(form)]));
for (const form of document.querySelectorAll("form[action=lookup]")) {
  form.addEventListener("submit", () => rememberLookup(form));
}
if (isFormResponse && sentLookup && location.pathname.endsWith("/lookup")) {
  // With an address of its own, the link "Look up" leads to a new entry, and so to an empty form.
  history.replaceState({ lookup: JSON.parse(sentLookup) }, "", "lookup?result");
} else if (history.state?.lookup) {
  const form = Object.assign(document.createElement("form"), { method: "post", action: "lookup" });
  for (const [name, value] of history.state.lookup) {
    form.append(Object.assign(document.createElement("input"), { type: "hidden", name, value }));
  }
  document.body.append(form);
  rememberLookup(form);
  // Before the page has loaded, this replaces the entry in the history instead of adding one.
  form.submit();
}
