// Light or dark: the system's choice, until the user makes another.
import { redraw } from "./live/redraw.js";
import { siteStorage } from "./storage.js";

const THEME_KEY = "nodestate.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");

export const theme = () => document.documentElement.style.colorScheme;

export function toggleTheme() {
  const other = theme() === "dark" ? "light" : "dark";
  if (other === systemTheme()) siteStorage.removeItem(THEME_KEY);
  else siteStorage.setItem(THEME_KEY, other);
  applyTheme();
}

export function startTheme() {
  prefersDark.addEventListener("change", applyTheme);
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme =
    siteStorage.getItem(THEME_KEY) ?? systemTheme();
  redraw();
}
