// Renders the page again after each response and each choice of the viewer.

import { DEFAULT_RANGE, SECOND } from "./constants.js";
import { $, patch, present } from "./elements.js";
import { splitName } from "./formats.js";
import { renderHealth } from "./health.js";
import { overviewPanel, resourcePanel } from "./panel.js";
import { answers, clockOffset, load, problems } from "./requests.js";
import { foldWorkers, rowsOf, selectedRow } from "./resources.js";
import { renderTimeline, renderToolbar } from "./timeline.js";
import { linkTo, matchesSearch, timeWindow, view } from "./view.js";

/** Whether to select the only resource automatically. False after the first selection. */
let maySelect = true;
/** Whether the row of a newly selected resource still has to be scrolled into view. */
let mustScroll = false;

export function change(/** @type {Partial<typeof view>} */ choices) {
  if ((choices.resource ?? view.resource) !== view.resource) {
    answers.detail = problems.detail = null;
    [maySelect, mustScroll] = [false, true];
  }
  Object.assign(view, choices);
  if ($("#prefix").value !== view.prefix) $("#prefix").value = view.prefix;
  history.replaceState(null, "", linkTo(view));
  render();
  refreshHistory();
}

/** Runs `task` each second while the tab is visible. The returned function runs it sooner. */
function poll(task) {
  let timer,
    isRunning = false,
    runAgain = false;
  return async function run() {
    clearTimeout(timer);
    runAgain = isRunning;
    if (isRunning || document.hidden) return;
    isRunning = true;
    const next = performance.now() + SECOND;
    try {
      await task();
      render();
    } finally {
      isRunning = false;
      timer = setTimeout(run, runAgain ? 0 : Math.max(SECOND / 4, next - performance.now()));
    }
  };
}

// Health is polled separately, because an unresponsive server can delay it.
export const refreshHealth = poll(() => load("health", "health"));
export const refreshHistory = poll(async () => {
  const { prefix, resource, at, range } = view;
  const { to } = timeWindow(Date.now() + (clockOffset ?? 0));
  const from = Math.max(0, Math.floor(to - (range ?? DEFAULT_RANGE) - SECOND));
  const times = clockOffset === null ? {} : { from, ...(at && { to: Math.ceil(to) }) };
  const path = (names) => `history?${new URLSearchParams({ ...names, ...times })}`;
  const search = splitName(prefix);
  const scope = search.slot === null ? { prefix } : { resource: search.resource };
  await load("list", path(scope), () => prefix === view.prefix);
  if (resource) await load("detail", path({ resource }), () => resource === view.resource);
});

export function refresh() {
  refreshHealth();
  refreshHistory();
}

export function render() {
  const byName = foldWorkers(rowsOf(answers.list));
  const selected = view.resource && selectedRow();
  if (selected) selected.workers ||= byName.get(selected.name)?.workers ?? 0;
  if (selected && answers.detail && matchesSearch(selected.name)) {
    byName.set(selected.name, selected);
  }
  const rows = [...byName.values()];
  // In a narrow window the panel would cover the timeline.
  const selectsItself = maySelect && rows.length === 1 && !view.prefix && innerWidth > 1000;
  if (selectsItself) return change({ resource: rows[0].name });
  document.title = present([view.resource, "Leasehold"]).join(" · ");
  renderHealth();
  renderToolbar(rows);
  const isOpen = Boolean(selected && (answers.list || answers.detail));
  $("#panel").hidden = !isOpen && !answers.list;
  $("#panel").classList.toggle("open", isOpen);
  patch($("#panel"), isOpen ? resourcePanel(selected) : overviewPanel(rows));
  renderTimeline(rows);
  if (mustScroll && answers.detail) {
    mustScroll = false;
    $("#rows [aria-selected=true]")?.scrollIntoView({ block: "nearest" });
  }
}
