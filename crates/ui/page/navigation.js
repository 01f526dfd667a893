// The links that change the search: to a prefix, back up from it, and between the viewer's own scopes.

import { $, html, patch } from "./elements.js";
import { mayList, ownScopes } from "./scopes.js";
import { linkTo, searchedName, view } from "./view.js";

/** A link to another search with the same filter and time. The browser's Back button undoes it. */
export function searchLink(/** @type {string} */ prefix, /** @type {object} */ attributes, ...content) {
  const link = linkTo({ ...view, prefix, resource: "" });
  // Without a fragment, the browser would load the page again.
  return html("a", { href: link.includes("#") ? link : `${link}#`, "data-key": prefix, ...attributes }, content);
}

/** The parts of a prefix. Each links to its level, if the viewer may inspect that level. */
export function breadcrumbs(/** @type {string} */ prefix) {
  const parts = ["", ...(prefix.match(/[^/]*\/|[^/]+/g) ?? [])];
  return html(
    "nav.breadcrumbs",
    { "aria-label": "Levels of the prefix" },
    parts.map((part, index) => {
      const level = parts.slice(0, index + 1).join("");
      if (!part && !mayList("")) return null;
      const title = part ? html("code", part) : "All resources";
      return level !== prefix && mayList(level) ? searchLink(level, {}, title) : html("span", title);
    }),
  );
}

/** Lists the names and prefixes of a viewer who may not inspect everything. */
export function renderScopes() {
  const current = ownScopes()
    .filter((own) => own === searchedName() || (own.endsWith("/") && searchedName().startsWith(own)))
    .sort()
    .at(-1);
  const links = ownScopes().map((own) => searchLink(own, { "aria-current": own === current }, html("code", own)));
  patch($("#scopes"), links.length > 0 && [html("span.dim", "You may inspect"), links]);
}
