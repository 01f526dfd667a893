// The script of the web UI. It polls `/api`, and draws the servers, a timeline and a side panel.

import { actions, onKey } from "./actions.js";
import { DAY, SECOND } from "./constants.js";
import { $ } from "./elements.js";
import { clamp, parseTime, splitName } from "./formats.js";
import { answers } from "./requests.js";
import { change, refresh, refreshHealth, render } from "./updates.js";
import { FILTERS } from "./view.js";

function readUrl() {
  const fields = new URLSearchParams(location.hash.slice(1));
  const [key, filter] = [fields.get("key") ?? "", fields.get("filter") ?? ""];
  if (/^\w+$/.test(key)) sessionStorage.setItem("key", key);
  const range = Number(fields.get("range")) * SECOND;
  const { resource, slot } = splitName(fields.get("resource") ?? "");
  change({
    prefix: fields.get(slot === null ? "prefix" : "resource") ?? "",
    resource,
    filter: Object.hasOwn(FILTERS, filter) ? filter : "all",
    at: parseTime(fields.get("time") ?? "") || null,
    range: range > 0 ? clamp(range, 5 * SECOND, 30 * DAY) : null,
  });
}

// A shared link lacks the API key, so a new tab gets it from other tabs of the same origin.
const tabs = new BroadcastChannel("key");
tabs.onmessage = ({ data }) => {
  const key = sessionStorage.getItem("key");
  if (!data.key && key && answers.health) tabs.postMessage({ key });
  if (data.key && !answers.health) {
    sessionStorage.setItem("key", data.key);
    refresh();
  }
};

document.addEventListener("click", (event) => {
  const data = /** @type {any} */ (event.target).closest("[data-action]")?.dataset;
  if (data) actions[data.action](data, event);
});
document.addEventListener("keydown", onKey);
document.addEventListener("visibilitychange", refresh);
$("#prefix").addEventListener("input", ({ target }) => change({ prefix: target.value }));
addEventListener("hashchange", readUrl);
addEventListener("resize", render);
readUrl();
refreshHealth();
if (!sessionStorage.getItem("key")) tabs.postMessage({});
