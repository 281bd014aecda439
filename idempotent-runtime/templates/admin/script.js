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
