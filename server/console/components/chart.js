// A chart of values over time.

import { clock } from '../lib/format.js';
import { theme } from '../lib/theme.js';
import { html, useEffect, useRef, useState, useStore } from '../lib/ui.js';
import uPlot from '../vendor/uplot.js';

const HEIGHT = 172;
/** Lines need no markers once they have more points than this. */
const MAX_MARKED_POINTS = 2;
const BINARY_STEPS = Array.from({ length: 60 }, (_, power) => 2 ** power);
const DECIMAL_STEPS = Array.from({ length: 19 }, (_, power) => [1, 2, 5].map((it) => it * 10 ** power)).flat();
const SECONDS = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600, 7_200, 21_600, 43_200];
const TIME_STEPS = [...SECONDS.map((it) => it * 1_000), ...DECIMAL_STEPS.map((days) => days * 86_400_000)];

/** For each unit, the possible distances between grid lines, and the least height of the axis. */
const AXES = {
  bytes: { steps: BINARY_STEPS, minTop: 1_024 },
  count: { steps: DECIMAL_STEPS, minTop: 4 },
  ms: { steps: TIME_STEPS, minTop: 4_000 },
};

function options({ element, series, unit, formatAxis, range, onCursor }) {
  const style = getComputedStyle(element);
  const color = (name) => style.getPropertyValue(name).trim();
  const axis = { stroke: color('--chart-text'), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const timeLabels = (_, times, __, ___, step) => times.map((it) => clock(it).slice(0, step < 60_000 ? 8 : 5));
  const { steps, minTop } = AXES[unit];
  return {
    width: element.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [10, 20, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: { x: { range }, y: { range: (_, __, max) => [0, Math.max(max * 1.1, minTop)] } },
    axes: [
      { ...axis, size: 28, space: 80, grid: { show: false }, values: timeLabels },
      {
        ...axis,
        size: 76,
        space: 28,
        incrs: steps,
        grid: { stroke: color('--chart-grid'), width: 1 },
        values: (_, values) => values.map(formatAxis),
      },
    ],
    series: [{}, ...series.map((line) => {
      const stroke = color(`--series-${line.color}`);
      const points = { show: (plot) => plot.data[0].length <= MAX_MARKED_POINTS, size: 5, fill: stroke };
      return { stroke, fill: `${stroke}14`, width: 1.5, points };
    })],
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx)] },
  };
}

/**
 * `points` have a `time_ms`, oldest first. A series is `{label, field, color}`, with the color 1 or 2. The chart covers
 * `windowMs` up to the last point. The legend has the values at the cursor, or else the latest ones.
 */
export function TimeChart({ label, points, series, unit, format, formatAxis = format, windowMs }) {
  const element = useRef(null);
  const plot = useRef(null);
  const bounds = useRef(null);
  const [cursor, setCursor] = useState(null);
  const currentTheme = useStore(theme);
  const endMs = points.at(-1)?.time_ms ?? Date.now();
  const shown = points.filter((point) => point.time_ms >= endMs - windowMs);
  const data = ['time_ms', ...series.map((it) => it.field)]
    .map((field) => shown.map((point) => (point[field] === null ? null : Number(point[field]))));
  bounds.current = [endMs - windowMs, endMs];

  // The plot is built after the first paint, so that it does not delay the requests of the page.
  useEffect(() => {
    const settings = { element: element.current, series, unit, formatAxis, range: () => bounds.current };
    plot.current = new uPlot(options({ ...settings, onCursor: setCursor }), data, element.current);
    const observer = new ResizeObserver(([{ contentRect }]) => {
      plot.current.setSize({ width: contentRect.width, height: HEIGHT });
    });
    observer.observe(element.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, [currentTheme]);

  useEffect(() => plot.current.setData(data), [points, windowMs]);

  const point = shown[cursor] ?? shown.at(-1);
  return html`
    <figure class="chart">
      <figcaption class="legend">
        ${series.map((line) => html`
          <span>
            <i class=${`swatch series-${line.color}`} />${line.label} <b>${format(point?.[line.field])}</b>
          </span>`)}
        <span class="legend-end">${shown[cursor] && clock(point.time_ms)}</span>
      </figcaption>
      <div class="plot" ref=${element} role="img" aria-label=${label}></div>
    </figure>`;
}
