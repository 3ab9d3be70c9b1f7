// The dialog that sends a signal to a run.

import { sendAction } from "./actions.js";

const [dialog, form, title, name, value, error] = ["", "-form", "-title", "-name", "-value", "-error"].map((suffix) =>
  document.getElementById(`signal${suffix}`),
);

let runId = "";
let key = ""; // an idempotency key, so that the run gets the signal once if Send is pressed again

function renewKey() {
  key = crypto.getRandomValues(new BigUint64Array(2)).join("-");
}

export function askForSignal(id, awaitedName) {
  runId = id;
  title.textContent = `Signal ${id}`;
  name.value = awaitedName;
  value.value = error.textContent = "";
  renewKey();
  dialog.showModal();
  (awaitedName ? value : name).focus();
}

form.addEventListener("input", renewKey);
document.getElementById("signal-cancel").addEventListener("click", () => dialog.close());
window.addEventListener("hashchange", () => dialog.close());

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const body = { id: runId, command: "signal", name: name.value, value: value.value.trim(), key };
  try {
    await sendAction("change-run", body, `Sent the signal ${body.name} to ${runId}.`);
    dialog.close();
  } catch (failure) {
    error.textContent = failure.message;
  }
});
