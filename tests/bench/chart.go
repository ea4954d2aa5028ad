package main

import (
	"fmt"
	"html"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// Size of a chart and the edges of its plot, in pixels.
const (
	chartWidth, chartHeight = 400, 320
	plotLeft, plotRight     = 75, 375
	plotTop, plotBottom     = 60, 270
)

// From the palette of Okabe and Ito, which colour-blind readers can tell apart.
var colours = []string{"#0072b2", "#d55e00"}

type point struct{ x, y float64 }

type curve struct {
	name   string
	points []point
}

// event is a named vertical line.
type event struct {
	name string
	x    float64
}

// chart is a plot of curves. Its y axis begins at zero, so that it does not exaggerate differences.
type chart struct {
	xLabel, yLabel string    // with their units
	steps          []float64 // ticks of a logarithmic x axis, on which points get dots; nil for a linear axis from zero
	curves         []curve
	events         []event
}

// scale maps its first tick to the pixel `from` and its last one to the pixel `to`.
type scale struct {
	ticks    []float64
	log      bool
	from, to float64
}

func (s scale) at(value float64) float64 {
	low, high := s.ticks[0], s.ticks[len(s.ticks)-1]
	if s.log {
		value, low, high = math.Log(value), math.Log(low), math.Log(high)
	}
	if low == high {
		return (s.from + s.to) / 2
	}
	return s.from + (value-low)/(high-low)*(s.to-s.from)
}

// roundTicks returns at most seven round values from zero to `most` or beyond.
func roundTicks(most float64) []float64 {
	step := 1.0
	for n := 0; 6*step < most; n++ {
		step *= []float64{2, 2.5, 2}[n%3]
	}
	ticks := []float64{0, step}
	for last := step; last < most; last += step {
		ticks = append(ticks, last+step)
	}
	return ticks
}

func (c chart) scales() (x, y scale) {
	var most point
	for _, line := range c.curves {
		for _, p := range line.points {
			most = point{max(most.x, p.x), max(most.y, p.y)}
		}
	}
	x = scale{roundTicks(most.x), false, plotLeft, plotRight}
	if c.steps != nil {
		x.ticks, x.log = c.steps, true
	}
	return x, scale{roundTicks(most.y), false, plotBottom, plotTop}
}

// picture is an SVG document in the making.
type picture struct{ strings.Builder }

func (p *picture) add(format string, values ...any) { fmt.Fprintf(p, format+"\n", values...) }

func (p *picture) text(x, y float64, attributes, text string) {
	p.add(`<text x="%.1f" y="%.1f" %s>%s</text>`, x, y, attributes, html.EscapeString(text))
}

func (p *picture) plot(c chart) {
	const middle = `text-anchor="middle"`
	x, y := c.scales()
	for _, tick := range y.ticks {
		p.add(`<path d="M%d %.1fH%d" stroke="#ddd"/>`, plotLeft, y.at(tick), plotRight)
		p.text(plotLeft-8, y.at(tick)+4, `text-anchor="end"`, grouped(tick))
	}
	for _, tick := range x.ticks {
		p.add(`<path d="M%.1f %dv5" stroke="#444"/>`, x.at(tick), plotBottom)
		p.text(x.at(tick), plotBottom+18, middle, grouped(tick))
	}
	p.add(`<path d="M%d %dV%dH%d" fill="none" stroke="#444"/>`, plotLeft, plotTop, plotBottom, plotRight)
	p.text((plotLeft+plotRight)/2, plotBottom+38, middle, c.xLabel)
	p.text(-(plotTop+plotBottom)/2, 18, middle+` transform="rotate(-90)"`, c.yLabel)
	for n, e := range c.events {
		p.add(`<path d="M%.1f %dV%d" stroke="#888" stroke-dasharray="4"/>`, x.at(e.x), plotTop-14, plotBottom)
		// On alternate sides, so that the names of two close events do not overlap.
		p.text(x.at(e.x)+[]float64{-4, 4}[n%2], plotTop-6, []string{`text-anchor="end"`, ""}[n%2], e.name)
	}
	for n, line := range c.curves {
		colour := colours[n%len(colours)]
		var corners []string
		for _, at := range line.points {
			corners = append(corners, fmt.Sprintf("%.1f,%.1f", x.at(at.x), y.at(at.y)))
			if x.log {
				p.add(`<circle cx="%.1f" cy="%.1f" r="3.5" fill="%s"/>`, x.at(at.x), y.at(at.y), colour)
			}
		}
		p.add(`<polyline points="%s" fill="none" stroke="%s" stroke-width="2"/>`, strings.Join(corners, " "), colour)
		if line.name != "" {
			p.add(`<path d="M%d %dh16" stroke="%s" stroke-width="3"/>`, plotLeft+90*n, plotTop-16, colour)
			p.text(float64(plotLeft+90*n+21), plotTop-12, "", line.name)
		}
	}
}

// svg returns the charts side by side. The picture has a background of its own, because a page may be dark.
func svg(title string, charts ...chart) string {
	var p picture
	p.add(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d" font-family="sans-serif" font-size="12" fill="#222">`,
		len(charts)*chartWidth, chartHeight)
	p.add(`<title>%s</title><rect width="100%%" height="100%%" fill="#fff"/>`, html.EscapeString(title))
	p.text(10, 22, `font-size="14" font-weight="bold"`, title)
	for n, c := range charts {
		p.add(`<g transform="translate(%d)">`, n*chartWidth)
		p.plot(c)
		p.add(`</g>`)
	}
	p.add(`</svg>`)
	return p.String()
}

// draw writes the picture of a case into the directory.
func draw(directory, name, title string, charts ...chart) error {
	return os.WriteFile(filepath.Join(directory, "growth-"+name+".svg"), []byte(svg(title, charts...)), 0o644)
}

// grouped formats a number with commas between the thousands, as the pages do.
func grouped(value float64) string {
	if value < 1000 {
		return strconv.FormatFloat(value, 'f', -1, 64)
	}
	return fmt.Sprintf("%s,%03d", grouped(math.Floor(value/1000)), int(value)%1000)
}
