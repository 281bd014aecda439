// The pages also work without this script.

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
  addEventListener("pageshow", () => (sentAt = -Infinity));
}

// This report is the response to a form. A reload should read the page, and not send the form again.
if (document.getElementById("skipped")) {
  history.replaceState(null, "", location.href);
}
