// Renders descriptions of elements, and patches the page in place, which keeps focus, scroll positions and typed text.
// Strings only ever become text nodes or attribute values.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Describes an element. `name` is a tag with optional classes, such as `td.number`. Properties are attributes, except
 * `key` (the identity among siblings), `style` (an object) and `on...` (event handlers). They may be left out.
 */
export function h(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const hasProps = children[0]?.constructor === Object;
  const props = hasProps ? children.shift() : {};
  if (classes.length > 0) props.class = [...classes, props.class ?? ""].join(" ").trim();
  return new View(tag, props, children);
}

class View {
  constructor(tag, props, children) {
    this.tag = tag;
    this.props = props;
    this.children = children;
  }
}

/** The mounted children of each element, by key. */
const mounted = new WeakMap();

/** Makes the children of `parent` match `children`. */
export function render(parent, children) {
  const before = mounted.get(parent) ?? new Map();
  const after = flatten(children, "", new Map());
  for (const [key, old] of before) {
    if (!after.has(key) || after.get(key).view.tag !== old.view.tag) {
      old.node.remove();
      before.delete(key);
    }
  }
  let next = parent.firstChild;
  for (const [key, child] of after) {
    const old = before.get(key);
    child.node = old?.node ?? create(parent, child.view.tag);
    update(child.node, old?.view, child.view);
    if (child.node === next) next = next.nextSibling;
    else parent.insertBefore(child.node, next);
  }
  mounted.set(parent, after);
}

/** A child without a key is identified by its position in the nested arrays, so an absent sibling does not shift it. */
function flatten(child, position, into) {
  if (Array.isArray(child)) {
    child.forEach((item, index) => flatten(item, `${position}/${index}`, into));
  } else if (child instanceof View) {
    into.set(child.props.key ?? position, { view: child });
  } else if (child != null && child !== false && child !== "") {
    into.set(position, { view: String(child) });
  }
  return into;
}

function create(parent, tag) {
  if (!tag) return document.createTextNode("");
  return tag === "svg" || parent.namespaceURI === SVG ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function update(node, old, view) {
  if (typeof view === "string") {
    if (old !== view) node.data = view;
    return;
  }
  for (const name in { ...old?.props, ...view.props }) {
    const value = view.props[name];
    if (name === "key" || value === old?.props[name]) continue;
    if (name.startsWith("on")) node[name] = value;
    else if (name === "style") Object.assign(node.style, value);
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  render(node, view.children);
}
