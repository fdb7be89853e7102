// Light or dark: the system's choice, until the user makes another.
import { redraw } from "./live/redraw.js";

const THEME_KEY = "nodestate.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");

export const theme = () => document.documentElement.style.colorScheme;

export function toggleTheme() {
  const other = theme() === "dark" ? "light" : "dark";
  if (other === systemTheme()) localStorage.removeItem(THEME_KEY);
  else localStorage.setItem(THEME_KEY, other);
  applyTheme();
}

export function startTheme() {
  prefersDark.addEventListener("change", applyTheme);
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme =
    localStorage.getItem(THEME_KEY) ?? systemTheme();
  redraw();
}
