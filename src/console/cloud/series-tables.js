// Changes one key in the `[[series]]` tables, so that it counts for exactly the chosen series.

const PATTERNS = /** @type {const} */ (["gateway", "device", "series"]);

/**
 * Returns false only if no series can match both.
 * @param {SeriesPatterns} one
 * @param {SeriesPatterns} other
 */
const mayOverlap = (one, other) =>
  PATTERNS.every((name) => one[name] === other[name] || (one[name] + other[name]).includes("*"));

/**
 * Returns `tables` with `key` set for `target`. An empty text or false restores what the device says.
 * @param {Api["SeriesTable"][]} tables
 * @param {SeriesPatterns} target
 * @param {SeriesKey} key
 * @param {string | boolean} value
 */
export function withKey(tables, target, key, value) {
  const result = [];
  for (const table of tables) {
    const copy = { ...table };
    if (PATTERNS.every((name) => ["*", table[name]].includes(target[name]))) delete copy[key];
    if (Object.keys(copy).length > PATTERNS.length) result.push(copy);
  }
  // The last table that sets a key counts, so ours must follow every rival.
  const rival = result.findLastIndex((table) => key in table && mayOverlap(table, target));
  if (!value && rival < 0) return result;
  const own = result.findLastIndex((table) => PATTERNS.every((name) => table[name] === target[name]));
  if (own > rival) result[own] = { ...result[own], [key]: value };
  else result.push({ ...target, [key]: value });
  return result;
}
