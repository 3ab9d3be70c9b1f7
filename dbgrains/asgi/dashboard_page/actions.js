// Actions that change the cluster, such as draining a member.

import { request } from "./api.js";
import { time } from "./texts.js";

export const actionResult = document.getElementById("done");

// Asks for confirmation, sends the action and shows its result. Then dispatches "actiondone" on the document, or
// navigates to `nextUrl`, which is for an action that removes the subject of the current page.
export async function runAction(name, body, confirmText, successText, nextUrl = null) {
  if (!window.confirm(confirmText)) return;
  try {
    const { found, changed } = await request(name, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
    });
    let text = successText;
    if (changed === false) text = "Nothing to do: the state of the run has changed.";
    else if (found === false) text = "Nothing to do: it was already retried or removed.";
    actionResult.textContent = `${time(Date.now() / 1000)}: ${text}`;
    if (nextUrl) location.hash = nextUrl;
    else document.dispatchEvent(new Event("actiondone"));
  } catch (error) {
    window.alert(error.message);
  }
}
