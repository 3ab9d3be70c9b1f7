// Authenticated requests to the dashboard's JSON API.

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
  // Fencing tokens can exceed the 53 bits of a number, so read them as strings. Quotes within strings are escaped, so
  // users' text does not match.
  return JSON.parse((await response.text()).replace(/([{,]"token":)(\d{16,})(?=[,}])/g, '$1"$2"'));
}
