// Creates and updates DOM nodes.
//
// Clients choose the names of resources and holders, so all text enters the page as text nodes.

export const $ = (selector) => document.querySelector(selector);
export const present = (children) => children.flat(Infinity).filter(Boolean);

/** Creates an element from a name such as `p.dim`. A leading object holds the attributes. */
function build(namespace, name, children) {
  const [tag, ...classes] = name.split(".");
  const node = document.createElementNS(namespace, tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [attribute, value] of Object.entries(attributes)) {
    if (value !== null) node.setAttribute(attribute, value);
  }
  node.classList.add(...present(classes));
  node.append(...present(children));
  return node;
}
export const html = (/** @type {string} */ name, ...children) => build("http://www.w3.org/1999/xhtml", name, children);
export const svg = (/** @type {string} */ name, ...children) => build("http://www.w3.org/2000/svg", name, children);
export const button = (name, action, attributes, ...children) =>
  html(`button.${name}`, { "data-action": action, "data-key": action, ...attributes }, children);

/**
 * Gives `parent` these children, but keeps each old node with the same `data-key` or position.
 * So the focus, selected text and scroll positions survive a refresh.
 */
export function patch(/** @type {Node} */ parent, ...children) {
  const keyOf = (node, index) => `${node.nodeName} ${node.dataset?.key ?? index}`;
  const old = new Map([...parent.childNodes].map((node, index) => [keyOf(node, index), node]));
  const nodes = present(children).map((child, index) => {
    const fresh = child instanceof Node ? child : new Text(child);
    const kept = old.get(keyOf(fresh, index));
    old.delete(keyOf(fresh, index));
    if (kept && !kept.isEqualNode(fresh)) patchNode(kept, fresh);
    return kept ?? fresh;
  });
  const needed = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!needed.has(node)) node.remove();
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index]);
  });
}

function patchNode(kept, fresh) {
  if (kept instanceof Text) return kept.replaceData(0, kept.length, fresh.data);
  for (const name of kept.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) kept.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (kept.getAttribute(name) !== value) kept.setAttribute(name, value);
  }
  patch(kept, ...fresh.childNodes);
}

export const facts = (pairs) =>
  html(
    "dl.facts",
    Object.entries(pairs).map(([title, value]) => value && [html("dt", title), html("dd", value)]),
  );
/** Elides the middle of a long name, because names often differ only at their end. */
export const elidedName = (/** @type {string} */ name) =>
  html("code.elided", { title: name }, html("span.clip", [...name].slice(0, -10).join("")), html("span", [...name].slice(-10).join("")));
/** Marks the text between backticks as code. A quoted name in a command may contain backticks. */
export const withCode = (content) => content.split(/`((?:'[^']*'|\\.|[^`'\\])*)`/).map((part, index) => (index % 2 ? html("code", part) : part));
