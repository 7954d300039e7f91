// JSON that keeps 64-bit integers exact.

const MAX_INDENT = 32;

const isRounded = (value) => Number.isInteger(value) && !Number.isSafeInteger(value);

/** Parses JSON. An integer beyond 2^53 becomes a BigInt if the browser gives access to its digits. */
export function parseJson(text) {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, value, context) =>
    isRounded(value) && /^-?\d+$/.test(context?.source) ? BigInt(context.source) : value);
}

/** Serializes JSON with BigInts. Throws rather than write an integer that may have been rounded. */
export function toJson(value) {
  if (typeof value === 'bigint') return String(value);
  if (isRounded(value)) {
    throw new Error('This browser cannot represent an integer above 2^53 exactly. Use the corelog command.');
  }
  if (value === null || typeof value !== 'object') return JSON.stringify(value);
  if (Array.isArray(value)) return `[${value.map(toJson).join(',')}]`;
  const fields = Object.entries(value).filter(([, field]) => field !== undefined);
  return `{${fields.map(([name, field]) => `${JSON.stringify(name)}:${toJson(field)}`).join(',')}}`;
}

/** Returns true if `text` is a JSON object or array. */
export function isJsonDocument(text) {
  try {
    return /^\s*[[{]/.test(text) && JSON.parse(text) !== null;
  } catch {
    return false;
  }
}

/**
 * Indents valid JSON, and stops after more than `maxLength` characters. Only white space changes, so large numbers and
 * duplicate keys appear as they were written.
 */
export function indentJson(text, maxLength) {
  let output = '';
  let depth = 0;
  let previous = '';
  for (let at = 0; at < text.length && output.length <= maxLength; at++) {
    const char = text[at];
    if (' \t\r\n'.includes(char)) continue;
    const closes = char === '}' || char === ']';
    const followsOpening = previous === '{' || previous === '[';
    if (closes) depth--;
    if (closes !== followsOpening || previous === ',') output += `\n${'  '.repeat(Math.min(depth, MAX_INDENT))}`;
    if (char === '{' || char === '[') depth++;
    if (char === '"') {
      const start = at++;
      while (text[at] !== '"') at += text[at] === '\\' ? 2 : 1;
      output += text.slice(start, at + 1);
    } else {
      output += char === ':' ? ': ' : char;
    }
    previous = char;
  }
  return output;
}
