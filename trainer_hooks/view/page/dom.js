// Build elements, and bring the page up to date without disturbing its reader. Strings always become text, never markup.
"use strict";

const id = name => document.getElementById(name);

function filled(element, attributes, children) {
  if (typeof attributes == "string") attributes = {class: attributes};
  for (const name in attributes) if (attributes[name] != null && attributes[name] !== "") element.setAttribute(name, attributes[name]);
  for (const child of children.flat()) if (child != null && child !== "") element.append(child);
  return element;
}
// Return an HTML element, or with `draw` an SVG element. A string in place of the attributes is the class.
const make = (tag, attributes, ...children) => filled(document.createElement(tag), attributes, children);
const draw = (tag, attributes, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const swatch = (kind, ...text) => make("span", "key", make("i", kind), ...text);

// Make the children of `parent` equal to these, while keeping the existing nodes and thus their focus, selection and scroll
// position. Nodes correspond by `data-key`, or else by their order. They lose their listeners, so listen on `parent`.
function update(parent, children) {
  const keyed = nodes => {
    let position = 0;
    return new Map(nodes.map(node => [`${node.nodeName} ${node.dataset?.key ?? `#${position++}`}`, node]));
  };
  const present = keyed([...parent.childNodes]);
  const wanted = keyed(children.filter(Boolean).map(child => typeof child == "string" ? new Text(child) : child));
  for (const [key, node] of present) if (!wanted.has(key)) node.remove();
  let next = parent.firstChild;
  for (const [key, model] of wanted) {
    const node = present.get(key) ?? model;
    if (!node.isEqualNode(model)) imitate(node, model);
    if (node == next) next = next.nextSibling; else parent.insertBefore(node, next);
  }
}
function imitate(node, model) {
  if (node instanceof Text) return void (node.data = model.data);
  for (const name of node.getAttributeNames()) if (name != "open" && !model.hasAttribute(name)) node.removeAttribute(name);
  for (const {name, value} of model.attributes) if (node.getAttribute(name) != value) node.setAttribute(name, value);
  update(node, [...model.childNodes]);
}

// Update a list that has its own scroll bar. If the reader has scrolled it, its top row stays in place.
function updateList(list, rows) {
  const anchor = list.scrollTop > 0 && [...list.children].find(row => row.offsetTop + row.offsetHeight > list.scrollTop);
  const before = anchor?.offsetTop;
  update(list, rows);
  if (anchor?.isConnected && anchor.offsetTop != before) list.scrollTop += anchor.offsetTop - before;
}

// Change the page, and scroll so that what the reader has focused or opened stays where it is in the window.
function keepingPlace(change) {
  const top = element => element.getBoundingClientRect().top;
  const isInView = element => top(element) < innerHeight && element.getBoundingClientRect().bottom > 0;
  const anchor = [...document.querySelectorAll("main :is(:focus, .whole, [open])")].find(isInView), before = anchor && top(anchor);
  change();
  if (anchor?.isConnected && scrollY > 0 && Math.abs(top(anchor) - before) >= 1) scrollBy(0, top(anchor) - before);
}

// Show a text in an element, or hide the element if there is none.
function say(name, text) {
  id(name).hidden = !text;
  update(id(name), [text]);
}
