"""The style of the charts. Their background is opaque, so they are legible on light and dark pages."""

import matplotlib

# Of the Okabe-Ito palette, which colour-blind readers can distinguish.
BLUE = "#0072b2"
ORANGE = "#d55e00"
GREEN = "#009e73"
INK = "#1f2328"
GREY = "#6e7781"
WIDTH_INCHES = 9.5
matplotlib.rcParams.update({
    "svg.fonttype": "none",
    "svg.hashsalt": "corelog",
    "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
    "font.size": 9,
    "text.color": INK,
    "axes.edgecolor": GREY,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 9,
    "axes.titlelocation": "left",
    "legend.frameon": False,
    "figure.constrained_layout.use": True,
    "figure.constrained_layout.h_pad": 0.08,
    "figure.constrained_layout.w_pad": 0.1,
})
