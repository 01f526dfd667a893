// The totals by prefix. They cover all resources under the search, although the timeline shows only some.

import { PREFIXES_MAX } from "./constants.js";
import { $, elidedName, html, patch } from "./elements.js";
import { number } from "./formats.js";
import { breadcrumbs, searchLink } from "./navigation.js";
import { answers } from "./requests.js";
import { isOutdated } from "./resources.js";
import { view } from "./view.js";

/** The live claims under a prefix. @typedef {{ prefix: string, resources: number, leases: number, waiting: number, queued_resources: number }} Totals */

/** The sum of one figure over all prefixes. @param {Exclude<keyof Totals, "prefix">} figure @returns {number} */
export const totalOf = (figure) => (answers.list?.totals ?? []).reduce((sum, totals) => sum + totals[figure], 0);

/** Says that the node has stopped counting, if it has. */
export const scanRemark = () =>
  answers.list.is_scan_truncated && `The totals and the filter “With a queue” cover only the first ${number(totalOf("resources"))} resources.`;

/** @param {string} key @param {Node | string} title @param {Pick<Totals, "resources" | "leases" | "waiting">} totals */
const tableRow = (key, title, { resources, leases, waiting }) =>
  html(
    "tr",
    { "data-key": key },
    html("th", { scope: "row" }, title),
    html("td", number(resources)),
    html("td", number(leases)),
    html("td", html(waiting ? "b.warning" : "span.dim", number(waiting))),
  );

/** With the queue filter, the prefixes with a queue come first. @param {Totals[]} groups @param {string} search */
function table(groups, search) {
  const parent = search.slice(0, search.lastIndexOf("/") + 1);
  // The last item can be the remainder. Its prefix then covers the other items, so a link would narrow nothing.
  const remainder = groups.findLast((group, index) => index > 0 && groups[0].prefix.startsWith(group.prefix));
  const ordered = view.filter === "queue" ? groups.toSorted((a, b) => Math.sign(b.waiting) - Math.sign(a.waiting)) : groups;
  const rows = ordered.map((group) => {
    if (group === remainder) return tableRow("other", html("span.dim", "Other names"), group);
    return group.prefix !== search && tableRow(group.prefix, searchLink(group.prefix, {}, elidedName(group.prefix.slice(parent.length))), group);
  });
  const titles = ["Prefix", "Resources", "Leases", "Waiting"].map((title) => html("th", { scope: "col" }, title));
  const sums = { resources: totalOf("resources"), leases: totalOf("leases"), waiting: totalOf("waiting") };
  return html(
    `table.${isOutdated() ? "outdated" : ""}`,
    html("thead", html("tr", titles)),
    html("tbody", rows),
    html("tfoot", tableRow("total", view.at ? "Total now" : "Total", sums)),
  );
}

export function renderTotals() {
  const { totals = [], query = {} } = answers.list ?? {};
  // A request for an exact name has no totals.
  if (query.prefix === undefined || !(query.prefix || totals.length)) return patch($("#totals"));
  const remarks = [scanRemark(), totals.length > PREFIXES_MAX && `“Other names” includes all prefixes after the first ${number(PREFIXES_MAX)}.`];
  patch(
    $("#totals"),
    breadcrumbs(query.prefix),
    // The key resets the scroll position for each new prefix.
    html("div", { "data-key": query.prefix }, table(totals, query.prefix)),
    remarks.map((remark) => remark && html("p.more", remark)),
  );
}
