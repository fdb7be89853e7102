// Paints tiles on a canvas. A tile is painted again only when its look has changed.
import { percent, stateName } from "../format.js";

/** Paths in a box of 12 by 12: each state has a sign, for who cannot tell hues apart. */
export const SIGNS = {
  down: "M2 2l8 8M10 2l-8 8",
  draining: "M6 1.5v9M2.5 7L6 10.5 9.5 7",
  closed: "M1.5 6h9",
  ready: "M6 6h.01",
  starting: "M2 6h.01M6 6h.01M10 6h.01",
  avoided: "M6 1.5a4.5 4.5 0 1 0 .01 0M3 9l6-6",
  unhealthy: "M6 1.5v5M6 10.5h.01",
  waited: "M2.5 1.5h7l-7 9h7z",
  job: "M2 2h8v8H2z",
  go: "M4 2l4 4-4 4",
};

/** The colours of each look, as names of the style sheet's properties. */
const STYLES = {
  ready: { ground: "tile", fill: "use" },
  starting: { ground: "tile", fill: "use", sign: "dim" },
  avoided: { ground: "tile", fill: "use", edge: "down", sign: "ink" },
  closed: {
    ground: "closed-soft",
    fill: "closed-fill",
    edge: "closed-strong",
    sign: "ink",
  },
  draining: {
    ground: "draining-soft",
    fill: "draining-fill",
    edge: "draining",
    sign: "ink",
  },
  down: { ground: "down", sign: "on-down", text: "on-down" },
  absent: { ground: "ground", edge: "line", text: "faint" },
  lit: { ground: "ink", text: "ground" },
};
const DIMMED_ALPHA = 0.2;
/** A lower tile shows its use as a shade: levels of a pixel or two look like noise. */
const LEVEL_HEIGHT_MIN = 12;
const CORNER_MAX = 14;
const SIGN_WIDTH_MIN = 8;
export const NAME_WIDTH_MIN = 72;
const SECOND_LINE_HEIGHT_MIN = 54;
const BAR_HEIGHT = 6;

export class Painter {
  #colours = new Map();
  #painted = new Map();

  constructor(canvas, layout) {
    this.canvas = canvas;
    this.layout = layout;
    // With a whole number, no device pixel is shared by two tiles.
    const scale = Math.ceil(devicePixelRatio);
    canvas.width = layout.width * scale;
    canvas.height = layout.height * scale;
    this.pen = canvas.getContext("2d");
    this.pen.scale(scale, scale);
    this.pen.lineCap = this.pen.lineJoin = "round";
    this.pen.font = `500 12px ${getComputedStyle(canvas).fontFamily}`;
  }

  /** `lookOf(node)` returns `{state, share}` and three flags; `share` may be null. */
  paint(lookOf) {
    for (const tile of this.layout.tiles.values()) {
      const look = lookOf(tile.node);
      const old = this.#painted.get(tile);
      if (
        old?.state === look.state &&
        old.share === look.share &&
        old.isDimmed === look.isDimmed &&
        old.isWaitedFor === look.isWaitedFor &&
        old.isUnhealthy === look.isUnhealthy
      )
        continue;
      this.#painted.set(tile, look);
      this.#paintTile(tile, look);
    }
  }

  #paintTile(tile, look) {
    const { pen } = this;
    const { x, y, width, height } = tile;
    const style = STYLES[look.state];
    const radius = Math.min(5, Math.floor(width / 14));
    pen.clearRect(x, y, width, height);
    pen.globalAlpha = look.isDimmed ? DIMMED_ALPHA : 1;
    this.#fill(style.ground, x, y, width, height, radius);
    const filled = Math.ceil(height * look.share);
    if (width >= NAME_WIDTH_MIN) {
      if (style.fill && look.share !== null) this.#bar(tile, look, style);
    } else if (style.fill && filled && height < LEVEL_HEIGHT_MIN) {
      const alpha = pen.globalAlpha;
      pen.globalAlpha = alpha * look.share;
      this.#fill(style.fill, x, y, width, height, radius);
      pen.globalAlpha = alpha;
    } else if (style.fill && filled) {
      const top = Math.max(0, radius - (height - filled));
      this.#fill(
        style.fill,
        x,
        y + height - filled,
        width,
        filled,
        radius && [top, top, radius, radius],
      );
    }
    if (style.edge) {
      pen.strokeStyle = this.#colour(style.edge);
      pen.beginPath();
      pen.roundRect(x + 0.5, y + 0.5, width - 1, height - 1, radius);
      pen.stroke();
    }
    if (look.isUnhealthy) this.#corner(tile);
    if (width >= NAME_WIDTH_MIN) this.#write(tile, look, style);
    if (width >= SIGN_WIDTH_MIN && style.sign) this.#sign(tile, look, style);
  }

  #fill(colour, x, y, width, height, radii) {
    const { pen } = this;
    pen.fillStyle = this.#colour(colour);
    if (!radii) return pen.fillRect(x, y, width, height);
    pen.beginPath();
    pen.roundRect(x, y, width, height, radii);
    pen.fill();
  }

  /** The use of a tile that has text, through which the edge of a level would cut. */
  #bar({ x, y, width, height }, look, style) {
    const length = width - (style.sign ? 32 : 16);
    const top = y + height - BAR_HEIGHT - 7;
    this.#fill("ground", x + 8, top, length, BAR_HEIGHT, 2);
    this.#fill(style.edge ?? "faint", x + 8, top, length * look.share, BAR_HEIGHT, 2);
  }

  /** A mark beside the state: a node in any state can be unhealthy. */
  #corner({ x, y, width, height }) {
    const { pen } = this;
    const size = Math.min(CORNER_MAX, width * 0.7, height * 0.7);
    pen.fillStyle = this.#colour("down");
    pen.fill(new Path2D(`M${x + width} ${y}v${size}l${-size} ${-size}z`));
  }

  #sign({ x, y, width, height }, look, style) {
    const { pen } = this;
    const size = Math.min(11, height * 0.65);
    pen.save();
    if (width >= NAME_WIDTH_MIN) pen.translate(x + width - size - 7, y + height - size - 5);
    else pen.translate(x + (width - size) / 2, y + (height - size) / 2);
    pen.scale(size / 12, size / 12);
    pen.lineWidth = 1.9;
    pen.strokeStyle = this.#colour(style.sign);
    pen.stroke(new Path2D(SIGNS[look.isWaitedFor ? "waited" : look.state]));
    pen.restore();
  }

  #write({ node, x, y, width, height }, look, style) {
    const { pen } = this;
    pen.fillStyle = this.#colour(style.text ?? "ink");
    pen.fillText(this.#shorten(node.name, width - 14), x + 8, y + 18);
    if (height < SECOND_LINE_HEIGHT_MIN) return;
    pen.fillStyle = this.#colour(style.text ?? "dim");
    const showsShare = look.state === "ready" && look.share !== null;
    pen.fillText(showsShare ? percent(look.share) : stateName(look.state), x + 8, y + 35);
  }

  /** Drop the domain, then the middle: names mostly differ in their last digits. */
  #shorten(name, room) {
    const fits = (text) => this.pen.measureText(text).width <= room;
    if (fits(name)) return name;
    const host = name.replace(/\.[a-z].*/i, "") || name;
    let text = host;
    for (let kept = Math.min(20, host.length >> 1); kept > 0 && !fits(text); kept--) {
      text = `${host.slice(0, kept)}…${host.slice(-kept)}`;
    }
    return text;
  }

  /** A canvas cannot resolve `light-dark()`, but an element's colour can. */
  #colour(name) {
    if (!this.#colours.has(name)) {
      this.canvas.style.color = `var(--${name})`;
      this.#colours.set(name, getComputedStyle(this.canvas).color);
    }
    return this.#colours.get(name);
  }
}
