// The browser's storage; where that is blocked, values last until the page is left.

function storageOf(name) {
  try {
    if (window[name]) return window[name];
  } catch {
    // Blocking a site's cookies makes even the look at it throw.
  }
  const values = new Map();
  return {
    getItem: (key) => values.get(key),
    setItem: (key, value) => values.set(key, value),
    removeItem: (key) => values.delete(key),
  };
}

export const tabStorage = storageOf("sessionStorage");
export const siteStorage = storageOf("localStorage");
