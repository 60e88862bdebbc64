// Reads the numbers and ranges that a user types into a form.

const AMBIGUOUS = /^[+-]?[1-9]\d{0,2},\d{3}$/; // the comma may separate either thousands or decimals
const GROUPED = /^[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?$/;

/** Returns the number in a text with a decimal point or comma. Otherwise, throws an error that names the field. */
export function parseNumber(typed, field) {
  const text = typed.trim();
  if (AMBIGUOUS.test(text)) {
    const [whole, decimal] = [text.replace(",", ""), Number(text.replace(",", "."))];
    throw new Error(`${field}: does ${text} mean ${whole} or ${decimal}? Enter one of these.`);
  }
  const number = Number(GROUPED.test(text) ? text.replaceAll(",", "") : text.replace(",", "."));
  if (!text || !Number.isFinite(number)) throw new Error(`${field}: enter a number.`);
  return number;
}

/** Returns a column's range as [low, high], or null if both texts are empty. Throws an error if it is invalid. */
export function parseRange(name, ends = ["", ""]) {
  const emptyCount = ends.filter((text) => !text.trim()).length;
  if (emptyCount === 2) return null;
  if (emptyCount === 1) throw new Error(`Enter both bounds of the range of ${name}, or neither.`);
  const [low, high] = ends.map((text) => parseNumber(text, `The range of ${name}`));
  if (low >= high) throw new Error(`The range of ${name} must be two numbers, with the lower number first.`);
  return [low, high];
}

/** Returns the ranges of those of the named columns that have one. `typed` has the texts of both bounds by name. */
export function parseRanges(names, typed) {
  const ranges = names.map((name) => [name, parseRange(name, Object.hasOwn(typed, name) ? typed[name] : undefined)]);
  return Object.fromEntries(ranges.filter(([, range]) => range));
}
