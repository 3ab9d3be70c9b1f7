// Actions that change the cluster, such as draining a member.

import { request } from "./api.js";
import { toJson } from "./json.js";
import { time } from "./texts.js";

export const actionResult = document.getElementById("done");

// Sends an action and shows its result. Then dispatches "actiondone" on the document, or navigates to `nextUrl`, which
// is for an action that removes the subject of the current page.
export async function sendAction(name, body, successText, nextUrl = null) {
  const { found, changed, note } = await request(name, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: toJson(body),
  });
  let text = note ? `${successText} ${note}` : successText;
  if (changed === false) text = "Nothing to do: that does not apply to the run at the moment.";
  else if (found === false) text = "Nothing to do: it was already retried or removed.";
  const showResult = () => {
    actionResult.textContent = `${time(Date.now() / 1000)}: ${text}`;
  };
  showResult();
  if (nextUrl) {
    window.addEventListener("hashchange", showResult, { once: true }); // navigation clears the result
    location.hash = nextUrl;
  } else document.dispatchEvent(new Event("actiondone"));
}

// Asks for confirmation first.
export function runAction(name, body, confirmText, successText, nextUrl = null) {
  if (window.confirm(confirmText))
    sendAction(name, body, successText, nextUrl).catch((error) => window.alert(error.message));
}
