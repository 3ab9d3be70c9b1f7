// Numbers, times, links and headings that all pages share.

import { h } from "./elements.js";

export const number = (value, digits = 0) => (value ?? 0).toLocaleString("en", { maximumFractionDigits: digits });
export const plural = (count, one, many = `${one}s`) => (Math.round(count) === 1 ? one : many);
export const counted = (count, one, many) => `${number(count)} ${plural(count, one, many)}`;
export const rate = (value) => (value === null || value === undefined ? "" : number(value, value < 10 ? 1 : 0));
export const time = (at) => new Date(at * 1000).toLocaleTimeString("en-GB");

export function duration(seconds) {
  if (seconds === null || seconds === undefined) return "";
  if (seconds > 0 && seconds < 0.00005) return "<\u00a00.1\u00a0ms";
  if (seconds < 1) return `${number(seconds * 1000, seconds < 0.01 ? 1 : 0)}\u00a0ms`;
  for (const [size, unit] of [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
  ])
    if (seconds >= 2 * size) return `${number(seconds / size)}\u00a0${unit}`;
  return `${number(seconds, seconds < 10 ? 1 : 0)}\u00a0s`;
}

export const nameOf = (kind, identity) => `${kind.replaceAll("%", "%25").replaceAll("/", "%2F")}/${identity}`;

export function grain(kind, identity, text = `${kind}/${identity}`) {
  return h(
    "a",
    {
      class: "name",
      href: `#/grain/${encodeURIComponent(nameOf(kind, identity))}`,
      title: `${kind}/${identity}`.slice(0, 300),
    },
    text,
  );
}

export function grains(kind, after, text) {
  return h("a", { class: "name", href: `#/grains/${encodeURIComponent(nameOf(kind, after))}` }, text);
}

// A member ID such as `host.01JG5Z…` is the node name plus an ID that is generated at each start.
export function member(id) {
  const dot = id.lastIndexOf(".");
  return h("span", { title: id }, dot < 0 ? id : [id.slice(0, dot), h("span", { class: "quiet" }, ` ${id.slice(-4)}`)]);
}

// Identities are percent-encoded in the names of jobs and subscribers.
export function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

// Preformatted text that can be scrolled with the keyboard.
export const block = (label, text) => h("pre", { tabindex: "0", role: "group", "aria-label": label }, text);

// The page heading. It gets the focus after navigation, so that keyboard navigation continues from there.
export const heading = (text, attributes) => h("h2", { id: "heading", tabindex: "-1", ...attributes }, text);

export function when(us, second = undefined) {
  const at = new Date(Number(us) / 1000);
  const text = at.toLocaleString("en-GB", {
    day: "numeric",
    month: "short",
    hour: "2-digit",
    minute: "2-digit",
    second,
  });
  return h("time", { datetime: at.toISOString(), title: at.toISOString() }, text);
}
