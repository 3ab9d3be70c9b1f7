// Authenticated requests to the dashboard's JSON API.

import { parseJson } from "./json.js";

let token = "";

// Loads the access token. A token in the URL fragment is stored first, and removed from the URL.
export function loadToken() {
  const match = /^#token=(.+)$/.exec(location.hash);
  if (match) {
    localStorage.setItem("dbgrains-token", match[1]); // shared with other tabs, but not other ports
    history.replaceState(null, "", "#/");
  }
  token = localStorage.getItem("dbgrains-token") ?? "";
}

export async function request(path, options = {}) {
  const headers = { ...(token ? { Authorization: `Bearer ${token}` } : {}), ...options.headers };
  const response = await fetch(`api/${path}`, { ...options, headers, signal: AbortSignal.timeout(30000) });
  if (!response.ok) throw new Error(await response.text());
  return parseJson(await response.text());
}
