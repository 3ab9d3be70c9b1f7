// Updates the page in place, preserving the focus and scroll position.

import { h } from "./elements.js";

export const main = document.getElementById("main");

// A reused button would keep the focus, so that Enter could delete a run instead of signalling it.
const isOtherAction = (old, fresh) =>
  old.nodeName === "BUTTON" && old.ariaLabel !== fresh.ariaLabel && old.textContent !== fresh.textContent;

// Patches `old` to match `fresh`. Reusing the elements preserves the focus and scroll position.
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName || isOtherAction(old, fresh)) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  const children = [...fresh.childNodes];
  for (const [index, child] of children.entries()) {
    if (old.childNodes[index]) morph(old.childNodes[index], child);
    else old.append(child);
  }
  while (old.childNodes.length > children.length) old.lastChild.remove();
}

// Re-renders `main`. The focus follows its link or button when rows move, so that Enter acts on what the user saw. If
// that element is gone, the next one in the list gets the focus, or else the heading.
export function patchMain(content) {
  const labelOf = (element) => element.getAttribute("href") ?? element.getAttribute("aria-label");
  const focused = document.activeElement;
  const label = labelOf(focused);
  const isInside = focused !== main && main.contains(focused);
  morph(main, h("main", { id: "main", tabindex: "-1" }, content));
  if (!isInside || (focused.isConnected && labelOf(focused) === label)) return;
  const moved = label && [...main.querySelectorAll("a, button, pre")].find((element) => labelOf(element) === label);
  focused.blur(); // so that a screen reader announces the new name
  (moved || (focused.isConnected ? focused : document.getElementById("heading"))).focus({ preventScroll: true });
}
