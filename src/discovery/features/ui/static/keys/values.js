/** @file Conversion of values to lines of text. */
import { compareTexts, LINE_END } from "./diff.js";

const HEX_LINE_BYTES = 16;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;
/** Without a limit, the indentation of deeply nested values would grow quadratically. */
const MAX_INDENT = 24;

export const fromBase64 = (text) => Uint8Array.from(atob(text ?? ""), (character) => character.charCodeAt(0));
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Return the bytes as text, or undefined if they are binary. */
function decodeText(bytes) {
  try {
    return bytes.includes(0) ? undefined : new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

export function isJson(text) {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

/** Indent valid JSON. Parsing and encoding it would round long numbers and reorder properties. */
export function formatJson(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  function formatToken(token) {
    if ("{[".includes(token)) depth++;
    if ("}]".includes(token)) depth--;
    if ("{[,".includes(token)) return token + newLine();
    if ("}]".includes(token)) return newLine() + token;
    return token === ":" ? ": " : token;
  }
  return text.match(JSON_TOKEN).map(formatToken).join("");
}

export function listHexLines(bytes) {
  return Array.from({ length: Math.ceil(bytes.length / HEX_LINE_BYTES) }, (_, line) => {
    const part = [...bytes.subarray(line * HEX_LINE_BYTES, (line + 1) * HEX_LINE_BYTES)];
    const hex = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const characters = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
    return {
      label: (line * HEX_LINE_BYTES).toString(16).padStart(5, "0"),
      text: `${hex.padEnd(3 * HEX_LINE_BYTES)} ${characters}`,
    };
  });
}

/** Return size, format and displayed lines of a value, and its exact text unless it is binary. */
export function describeValue(base64) {
  const bytes = fromBase64(base64);
  const text = decodeText(bytes);
  if (text === undefined) return { size: bytes.length, format: "binary", lines: listHexLines(bytes) };
  const format = isJson(text) ? "JSON" : "text";
  const lines = (format === "JSON" ? formatJson(text) : text).split(LINE_END);
  return { size: bytes.length, format, text, lines: lines.map((line, position) => ({ label: position + 1, text: line })) };
}

/** Return the changed lines between two results of `describeValue`. Binary values are compared in hexadecimal. */
export function compareValues(before, after) {
  const toShown = ({ lines }) => lines.map((line) => line.text).join("\n");
  const isCompact = ({ format, text }) => format === "JSON" && !/[\r\n]/.test(text.trim());
  // Compact JSON is compared as it is shown, unless that would hide the difference.
  const isIndented = isCompact(before) && isCompact(after) && toShown(before) !== toShown(after);
  const toText = (value) => (isIndented ? toShown(value) : (value.text ?? toShown(value)));
  return compareTexts(toText(before), toText(after));
}
