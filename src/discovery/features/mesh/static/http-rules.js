/** @file HTTP rules of an intention: their fields in a form, and their text. */
import { html } from "../../ui/static/core/html.js";
import { bindFields, Checkbox, Choice, Items, Text } from "../../ui/static/forms/fields.js";

const ACTIONS = { allow: "Allow", deny: "Deny" };
const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT", "OPTIONS", "TRACE"];
const PATHS = { PathPrefix: "path starts with", PathExact: "path is", PathRegex: "path matches" };
const MATCHERS = {
  Exact: "is",
  Prefix: "starts with",
  Suffix: "ends with",
  Contains: "contains",
  Regex: "matches",
  Present: "is present",
};

export const BLANK_RULE = { Action: "allow", pathKind: "PathPrefix", path: "", methods: [], headers: [] };

const findField = (fields, object) => Object.keys(fields).find((field) => object[field]);
const canIgnoreCase = (matcher) => !["Regex", "Present"].includes(matcher);

function toHeaderDraft(header) {
  const matcher = findField(MATCHERS, header);
  const { [matcher]: text, ...rest } = header;
  return { ...rest, matcher, text: matcher === "Present" ? "" : text };
}

const toHeader = ({ Name, matcher, text, IgnoreCase, ...rest }) => ({
  ...rest,
  Name: Name.trim(),
  [matcher]: matcher === "Present" || text,
  IgnoreCase: IgnoreCase && canIgnoreCase(matcher),
});

/** Return the values of the form for an item of `Permissions`. Its other fields, such as `JWT`, remain. */
export function toRuleDraft({ HTTP, ...rest }) {
  const pathKind = findField(PATHS, HTTP) ?? "";
  return {
    ...rest,
    pathKind,
    path: HTTP[pathKind] ?? "",
    methods: HTTP.Methods ?? [],
    headers: (HTTP.Header ?? []).map(toHeaderDraft),
  };
}

export const toPermission = ({ pathKind, path, methods, headers, ...rest }) => ({
  ...rest,
  HTTP: {
    ...(pathKind && { [pathKind]: path }),
    ...(methods.length && { Methods: methods }),
    ...(headers.length && { Header: headers.map(toHeader) }),
  },
});

function describeHeader({ Name, matcher, text, Invert, IgnoreCase }) {
  const condition = `header ${Name} ${MATCHERS[matcher]}${text && ` ${JSON.stringify(text)}`}${IgnoreCase ? " in any case" : ""}`;
  return Invert ? `not (${condition})` : condition;
}

/** Return a text such as "allow if path starts with /public and method is GET or HEAD". */
export function describeRule(permission) {
  const { pathKind, path, methods, headers } = toRuleDraft(permission);
  const conditions = [
    pathKind && `${PATHS[pathKind]} ${path}`,
    methods.length && `method is ${methods.join(" or ")}`,
    ...headers.map(describeHeader),
    permission.JWT && `JWT meets ${JSON.stringify(permission.JWT)}`,
  ];
  return `${permission.Action} if ${conditions.filter(Boolean).join(" and ")}`;
}

function renderHeader(header, onChange) {
  const bind = bindFields(header, onChange);
  return html`
    <${Text} label="Header" hidesLabel required ...${bind("Name")} />
    <${Choice} label="Comparison" hidesLabel options=${MATCHERS} ...${bind("matcher")} />
    ${header.matcher !== "Present" && html`<${Text} label="Value" hidesLabel required ...${bind("text")} />`}
    <div class="options">
      <${Checkbox} label="Invert" ...${bind("Invert")} />
      ${canIgnoreCase(header.matcher) && html`<${Checkbox} label="Ignore case" ...${bind("IgnoreCase")} />`}
    </div>`;
}

function Methods({ value, onChange }) {
  const toggle = (method) => (isOn) => onChange(METHODS.filter((other) => (other === method ? isOn : value.includes(other))));
  const renderMethod = (method) =>
    html`<${Checkbox} label=${method} value=${value.includes(method)} onChange=${toggle(method)} />`;
  return html`
    <div class="checkboxes" role="group" aria-label="Methods">
      <span class="quiet">Methods</span><div>${METHODS.map(renderMethod)}</div>
    </div>`;
}

function renderRule(rule, onChange) {
  const bind = bindFields(rule, onChange);
  const format = rule.pathKind === "PathRegex" ? { pattern: ".*" } : { pattern: "/.*", title: "A path starts with a slash." };
  const pathField = html`<${Text} label="Path" hidesLabel required ...${format} ...${bind("path")} />`;
  return html`
    <${Choice} label="Action" hidesLabel options=${ACTIONS} ...${bind("Action")} />
    <${Choice} label="Kind of path" hidesLabel options=${{ ...PATHS, "": "any path" }} ...${bind("pathKind")} />
    ${rule.pathKind && pathField}
    <${Methods} ...${bind("methods")} />
    <${Items} label="Headers" noun="header" blank=${{ matcher: "Exact", text: "" }} ...${bind("headers")}>${renderHeader}<//>
    ${rule.JWT && html`<div class="options quiet">The JWT requirement of this rule remains unchanged.</div>`}`;
}

export const HttpRules = (props) => html`
  <p class="quiet">
    The first rule that matches a request applies, and otherwise the default policy. A rule without methods matches all methods.
  </p>
  <${Items} label="HTTP rules" noun="rule" blank=${BLANK_RULE} isOrdered ...${props}>${renderRule}<//>`;
