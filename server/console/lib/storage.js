// Local storage. If the browser blocks it, values last until the page is closed.

const fallback = new Map();

export function load(key) {
  try {
    return fallback.get(key) ?? localStorage.getItem(key);
  } catch {
    return null;
  }
}

/** Removes the key if `value` is null. */
export function save(key, value) {
  fallback.delete(key);
  try {
    if (value === null) localStorage.removeItem(key);
    else localStorage.setItem(key, value);
  } catch {
    fallback.set(key, value);
  }
}
