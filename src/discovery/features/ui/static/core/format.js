/** @file Numbers, times and lists as text. */
import { now } from "./api.js";

const DAY_MS = 86_400_000;

export const number = (value) => String(value).replace(/\B(?=(\d{3})+$)/g, ",");

/** Return "1 key" or "2 keys". */
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

export const unique = (values) => [...new Set(values)];

/** Return "a and b", or "a, b, c and 4 more". */
export function listNames(names, limit = 3) {
  if (names.length > limit) return `${names.slice(0, limit).join(", ")} and ${number(names.length - limit)} more`;
  return names.length > 1 ? `${names.slice(0, -1).join(", ")} and ${names.at(-1)}` : names.join();
}

const isRecent = (date) => now() - date.getTime() < DAY_MS;

/** Return "03:12:07", or "1 Dec" after a day. */
export function clockTime(time) {
  const date = new Date(time);
  return isRecent(date) ? date.toTimeString().slice(0, 8) : date.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
}

/** Return " at 03:12" or " on 1 Dec" for the end of a sentence, or nothing if the time is unknown. */
export function atTime(time) {
  if (!time) return "";
  return isRecent(new Date(time)) ? ` at ${clockTime(time).slice(0, 5)}` : ` on ${clockTime(time)}`;
}

export function duration(ms) {
  if (ms < 60_000) return `${Math.max(0, Math.floor(ms / 1000))} s`;
  if (ms < 3_600_000) return `${Math.floor(ms / 60_000)} min`;
  return ms < 2 * DAY_MS ? `${Math.floor(ms / 3_600_000)} h` : `${Math.floor(ms / DAY_MS)} d`;
}

/** Return "512 B", "1.5 KiB" or "120 MiB". */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(value < 10 ? 1 : 0))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const hostAndPort = (host, port) => (!port ? host : host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`);
