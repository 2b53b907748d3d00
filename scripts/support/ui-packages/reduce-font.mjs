/** @file Copy a font from standard input to standard output, without hinting and rare characters. */
import { buffer } from "node:stream/consumers";
import fontverter from "fontverter";
import subsetFont from "subset-font";

const range = (first, last) => String.fromCharCode(...Array.from({ length: last - first + 1 }, (_, offset) => first + offset));

/** ASCII, the letters of Latin-1, and the signs of the interface. Browsers take other characters from a system font. */
const CHARACTERS = `${range(0x20, 0x7e)}${range(0xc0, 0xff)}\u00a0·’“”…↑↓−`;
const LICENCE_NAME_IDS = [13, 14];
/** IBM reserves the name Plex for the unchanged font. The new names have the same lengths, so all offsets stay valid. */
const NEW_NAMES = { "IBM Plex": "Agent UI", IBMPlex: "AgentUI" };

function rename(font) {
  const toUtf16 = (text) => Buffer.from(text, "utf16le").swap16();
  for (const [old, name] of Object.entries(NEW_NAMES)) {
    while (font.includes(toUtf16(old))) font.set(toUtf16(name), font.indexOf(toUtf16(old)));
  }
  return font;
}

const original = await fontverter.convert(await buffer(process.stdin), "sfnt");
const options = { targetFormat: "woff2", noHinting: true, keepFeatures: ["kern"], preserveNameIds: LICENCE_NAME_IDS };
process.stdout.write(await subsetFont(rename(original), CHARACTERS, options));
