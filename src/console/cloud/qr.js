// Draws a QR code (ISO/IEC 18004) of one fixed kind: version 5, error correction L, bytes, mask 0.

import { h } from "./common.js";

const SIDE = 37;
const DATA_BYTES = 108;
const CHECK_BYTES = 26;
/** Mode, length and terminator take two bytes. */
const TEXT_BYTES_MAX = DATA_BYTES - 2;
/** The format information for this error correction and mask. */
const FORMAT = 0b111011111000100;
/** The row and the column of the timing patterns. */
const TIMING = 6;
const MARGIN = 4;
const MODULE_PIXELS = 5;

/**
 * Returns a picture of the code for `text`, or null if that is too long.
 * @param {string} text
 */
export function qrCode(text) {
  if (new TextEncoder().encode(text).length > TEXT_BYTES_MAX) return null;
  const pixels = (SIDE + 2 * MARGIN) * MODULE_PIXELS;
  const attributes = { width: pixels, height: pixels, role: "img", "aria-label": "QR code of the link" };
  const canvas = /** @type {HTMLCanvasElement} */ (h("canvas", attributes));
  const pen = canvas.getContext("2d");
  pen.fillStyle = "white";
  pen.fillRect(0, 0, pixels, pixels);
  pen.fillStyle = "black";
  pen.scale(MODULE_PIXELS, MODULE_PIXELS);
  for (const [y, row] of modules(text).entries()) {
    for (const [x, isDark] of row.entries()) {
      if (isDark) pen.fillRect(MARGIN + x, MARGIN + y, 1, 1);
    }
  }
  return canvas;
}

/**
 * Returns the rows of the code, with true for dark.
 * @param {string} text
 */
export function modules(text) {
  const data = dataBytes(text);
  const bits = [...data, ...checkBytes(data)].map(binary).join("");
  const rows = patterns();
  // The bits fill pairs of columns from the right, in turn upward and downward.
  const columns = [...rows.keys()].filter((x) => x !== TIMING).reverse();
  let next = 0;
  for (let pair = 0; 2 * pair < columns.length; pair += 1) {
    for (let step = 0; step < SIDE; step += 1) {
      const y = pair % 2 ? step : SIDE - 1 - step;
      for (const x of columns.slice(2 * pair, 2 * pair + 2)) {
        if (rows[y][x] !== null) continue;
        const isMasked = (x + y) % 2 === 0;
        rows[y][x] = (bits[next] === "1") !== isMasked;
        next += 1;
      }
    }
  }
  return rows;
}

/** @param {number} byte */
const binary = (byte) => byte.toString(2).padStart(8, "0");

/** @param {string} text */
function dataBytes(text) {
  const bytes = [...new TextEncoder().encode(text)];
  const bits = `0100${binary(bytes.length)}${bytes.map(binary).join("")}0000`;
  const padded = bits.padEnd(8 * DATA_BYTES, binary(0xec) + binary(0x11));
  return padded.match(/.{8}/g).map((byte) => parseInt(byte, 2));
}

/**
 * Returns the Reed-Solomon code of `data`.
 * @param {number[]} data
 */
function checkBytes(data) {
  const powers = [1];
  while (powers.length < 255) {
    const doubled = 2 * powers.at(-1);
    powers.push(doubled > 255 ? doubled ^ 0x11d : doubled);
  }
  /** @type {(a: number, b: number) => number} */
  const times = (a, b) => (a && b ? powers[(powers.indexOf(a) + powers.indexOf(b)) % 255] : 0);
  let divisor = [1];
  for (const root of powers.slice(0, CHECK_BYTES)) {
    divisor = [...divisor, 0].map((term, at, terms) => term ^ times(terms[at - 1], root));
  }
  let rest = [...data, ...Array(CHECK_BYTES).fill(0)];
  while (rest.length > CHECK_BYTES) {
    rest = rest.map((term, at, [leading]) => term ^ times(divisor[at], leading)).slice(1);
  }
  return rest;
}

/** Returns the rows with the patterns that every code has, and null elsewhere. */
function patterns() {
  /** @type {boolean[][]} */
  const rows = Array.from({ length: SIDE }, () => Array(SIDE).fill(null));
  /** @type {(centerX: number, centerY: number, rings: boolean[]) => void} */
  const square = (centerX, centerY, rings) => {
    for (const [y, row] of rows.entries()) {
      for (const x of row.keys()) row[x] = rings[Math.max(Math.abs(x - centerX), Math.abs(y - centerY))] ?? row[x];
    }
  };
  for (const at of rows.keys()) rows[TIMING][at] = rows[at][TIMING] = at % 2 === 0;
  const finder = [true, true, false, true, false];
  square(3, 3, finder);
  square(SIDE - 4, 3, finder);
  square(3, SIDE - 4, finder);
  square(SIDE - 7, SIDE - 7, [true, false, true]);
  // The format runs down column 8, and leftward along row 8.
  const down = [0, 1, 2, 3, 4, 5, 7, 8, 30, 31, 32, 33, 34, 35, 36];
  const leftward = [36, 35, 34, 33, 32, 31, 30, 29, 7, 5, 4, 3, 2, 1, 0];
  for (const bit of down.keys()) rows[down[bit]][8] = rows[8][leftward[bit]] = (FORMAT >> bit) % 2 === 1;
  rows[SIDE - 8][8] = true;
  return rows;
}
