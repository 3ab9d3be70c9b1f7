// The page of a gateway: lists the methods of its OpenAPI document, and calls them.
//
// All resources come from this server. Strings go through `h`, which creates text nodes, never HTML.

import { h } from "./elements.js";
import { indentJson, parseJson, toJson } from "./json.js";

const DEPTH_MAX = 6; // schemas can be recursive
const EVENTS_SHOWN_MAX = 1000;
const STREAMS_MAX = 4; // a browser opens only six connections to a server, and other calls would wait for one

const REFERENCE = "A grain: its kind and its identity"; // as in asgi/openapi.py

const FORMAT_EXAMPLES = {
  __proto__: null,
  date: "2030-01-31",
  "date-time": "2030-01-31T12:00:00Z",
  time: "12:00:00Z",
  duration: "PT60S",
  decimal: "0",
  uuid: "3fa85f64-5717-4562-b3fc-2c963f66afa6",
};

const main = document.getElementById("main");
const status = document.getElementById("status");
const filter = document.getElementById("filter");
const streams = new Set(); // the AbortController of each open stream, oldest first
let schemas = {};

// --- schemas -----------------------------------------------------------------------------------------------

const resolved = (schema) => (schema?.$ref ? (schemas[schema.$ref.split("/").pop()] ?? {}) : (schema ?? {}));

// A human-readable type name: `Order`, `text`, `list of Line`.
function typeOf(schema, depth = 0) {
  if (schema?.$ref) return schema.$ref.split("/").pop();
  if (!schema || depth > DEPTH_MAX) return "anything";
  const choices = schema.anyOf ?? schema.oneOf ?? schema.allOf;
  if (choices) return choices.map((one) => typeOf(one, depth + 1)).join(" or ");
  if ("const" in schema) return toJson(schema.const);
  if (schema.enum) return schema.enum.map((one) => toJson(one)).join(" or ");
  if (schema.prefixItems) {
    const items = `[${schema.prefixItems.map((one) => typeOf(one, depth + 1)).join(", ")}]`;
    return schema.description === REFERENCE ? `reference to a grain: ${items}` : items;
  }
  if (schema.type === "array") return schema.items ? `list of ${typeOf(schema.items, depth + 1)}` : "list";
  if (Array.isArray(schema.type)) return schema.type.join(" or ");
  return schema.format ? `${schema.type} (${schema.format})` : (schema.type ?? schema.title ?? "anything");
}

// An initial example value, with only the required fields.
function exampleOf(schema, depth = 0) {
  const found = resolved(schema);
  if (depth > DEPTH_MAX) return null;
  if ("default" in found) return found.default;
  if ("const" in found) return found.const;
  if (found.enum) return found.enum[0];
  if (found.examples?.length) return found.examples[0];
  const choices = found.anyOf ?? found.oneOf ?? found.allOf;
  if (choices) return exampleOf(choices[0], depth + 1);
  switch (Array.isArray(found.type) ? found.type[0] : found.type) {
    case "object":
      return Object.fromEntries(
        (found.required ?? []).map((name) => [name, exampleOf(found.properties?.[name], depth + 1)]),
      );
    case "array":
      return (found.prefixItems ?? []).map((one) => exampleOf(one, depth + 1));
    case "integer":
    case "number":
      return found.minimum ?? 0;
    case "boolean":
      return false;
    case "null":
      return null;
    default:
      return FORMAT_EXAMPLES[found.format] ?? "";
  }
}

function fieldsOf(schema) {
  const { properties = {}, required = [] } = resolved(schema);
  const rows = Object.entries(properties).map(([name, one]) =>
    h(
      "tr",
      {},
      h("td", {}, h("code", {}, name)),
      h("td", {}, typeOf(one)),
      h(
        "td",
        {},
        required.includes(name) ? "required" : "default" in one ? `default ${toJson(one.default)}` : "optional",
      ),
      h("td", {}, one.description ?? ""),
    ),
  );
  return rows.length
    ? h("table", { class: "fields" }, h("tbody", {}, rows))
    : h("p", { class: "quiet" }, "It takes no arguments.");
}

// --- calls -------------------------------------------------------------------------------------------------

async function call(path, identity, text, answer, signal) {
  const show = (style, message) => answer.replaceChildren(h("p", { class: style, role: "status" }, message));
  if (identity === "." || identity === "..") {
    show("bad", `Not sent: a browser removes "${identity}" from a URL, even if it is percent-encoded.`);
    return;
  }
  const headers = { "Content-Type": "application/json" };
  const credentials = document.getElementById("credentials").value;
  if (credentials) headers.Authorization = credentials;
  const began = performance.now();
  show("quiet", "Calling …");
  try {
    const url = path.slice(1).replace("{identity}", encodeURIComponent(identity));
    const response = await fetch(url, { method: "POST", headers, body: text.trim() || "{}", signal });
    const took = `${Math.round(performance.now() - began)} ms`;
    show(response.ok ? "good" : "bad", `${response.status} ${response.statusText}, ${took}`);
    const body = answer.appendChild(h("pre", {}));
    const type = response.headers.get("Content-Type") ?? "";
    if (type.startsWith("text/event-stream")) await read(response, body);
    else body.textContent = type.includes("json") ? indentJson(await response.text()) : await response.text();
  } catch (error) {
    if (signal.aborted) answer.append(h("p", { class: "quiet", role: "status" }, signal.reason));
    else show("bad", `No answer: ${error.message}`);
  }
}

async function read(response, body) {
  const parts = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let count = 0; count < EVENTS_SHOWN_MAX; count += 1) {
    const { value, done } = await parts.read();
    if (done) return;
    body.append(value);
  }
  await parts.cancel(); // also cancels the method
  body.append("\n… and more, which this page does not read");
}

function stop(stream, reason) {
  stream?.abort(reason);
  streams.delete(stream);
}

// A method is called only when its previous call has ended. A stream replaces its previous call instead.
function callForm(path, schema, isStream) {
  const identity = h("input", { required: true, autocomplete: "off", spellcheck: "false" });
  const text = h("textarea", { rows: 6, spellcheck: "false" });
  text.value = toJson(exampleOf(schema) ?? {}, 2);
  let running = null;
  const ignoreDoubleClick = (event) => event.detail < 2;
  const stopButton = h("button", { type: "button", hidden: true, onclick: () => stop(running, "Stopped.") }, "Stop");
  const form = h(
    "form",
    { class: "call" },
    h("label", {}, "Identity of the grain", identity),
    h("label", {}, "Arguments, as JSON", text),
    h("button", { onclick: ignoreDoubleClick }, "Call"),
    " ",
    stopButton,
  );
  const answers = h("div", {});
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (running && !isStream) return;
    stop(running, "Replaced.");
    const own = new AbortController();
    running = own;
    if (isStream && streams.add(own).size > STREAMS_MAX)
      stop([...streams][0], `Stopped, because this page reads at most ${STREAMS_MAX} streams at a time.`);
    stopButton.hidden = !isStream;
    answers.replaceChildren(h("div", {})); // a replaced call keeps its own element
    await call(path, identity.value, text.value, answers.firstChild, own.signal);
    streams.delete(own);
    if (running !== own) return;
    running = null;
    stopButton.hidden = true;
  });
  return [form, answers];
}

// --- the page ----------------------------------------------------------------------------------------------

function methodOf(path, operation) {
  const schema = operation.requestBody.content["application/json"].schema;
  const [type, result] = Object.entries(operation.responses["200"].content)[0];
  const isStream = type === "text/event-stream";
  return h(
    "details",
    { "data-name": path.toLowerCase() },
    h("summary", {}, h("span", { class: "path" }, `POST ${path}`)),
    operation.description ? h("p", {}, operation.description) : null,
    fieldsOf(schema),
    h("p", {}, isStream ? "Yields, as server-sent events: " : "Returns: ", h("code", {}, typeOf(result.schema))),
    callForm(path, schema, isStream),
  );
}

function classes() {
  const names = Object.keys(schemas)
    .filter((name) => name !== "Error")
    .sort();
  if (!names.length) return null;
  return h(
    "section",
    {},
    h("h2", {}, "Types"),
    names.map((name) => h("details", {}, h("summary", {}, name), h("pre", {}, toJson(schemas[name], 2)))),
  );
}

function search() {
  const wanted = filter.value.trim().toLowerCase();
  for (const one of document.querySelectorAll("[data-name]")) one.hidden = !one.dataset.name.includes(wanted);
  for (const section of document.querySelectorAll("[data-kind]"))
    section.hidden = !section.querySelector("details:not([hidden])");
  const hasNoMatch = wanted && !document.querySelector("[data-name]:not([hidden])");
  document.getElementById("no-match").textContent = hasNoMatch ? "No method matches." : "";
}

let shownPaths = null;

async function run() {
  try {
    const credentials = document.getElementById("credentials").value;
    const response = await fetch("openapi.json", { headers: credentials ? { Authorization: credentials } : {} });
    if (!response.ok) throw new Error(await response.text());
    const description = parseJson(await response.text());
    status.className = "";
    status.textContent = "Each method is called with an identity and a JSON object of its arguments.";
    const listed = Object.keys(description.paths).join();
    if (listed === shownPaths) return; // keeps what the user has typed
    shownPaths = listed;
    schemas = description.components.schemas;
    document.title = document.getElementById("title").textContent = description.info.title;
    const kinds = new Map();
    for (const [path, { post }] of Object.entries(description.paths))
      kinds.set(post.tags[0], [...(kinds.get(post.tags[0]) ?? []), [path, post]]);
    main.replaceChildren(
      ...[...kinds].map(([kind, paths]) =>
        h(
          "section",
          { "data-kind": kind },
          h("h2", {}, kind),
          paths.map(([path, post]) => methodOf(path, post)),
        ),
      ),
      classes() ?? "",
    );
    search();
  } catch (error) {
    status.className = "bad";
    status.textContent = `There is no description: ${error.message}`;
  }
}

filter.addEventListener("input", search);
document.getElementById("credentials").addEventListener("change", run);
document.getElementById("find").addEventListener("submit", (event) => event.preventDefault());
run();
