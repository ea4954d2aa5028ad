package main

import (
	"encoding/xml"
	"slices"
	"testing"
)

type drawnChart struct {
	Lines []struct {
		Points string `xml:"points,attr"`
	} `xml:"polyline"`
	Texts []drawnText `xml:"text"`
}

type drawnText struct {
	X    float64 `xml:"x,attr"`
	Y    float64 `xml:"y,attr"`
	Text string  `xml:",chardata"`
}

// parsed draws a chart and reads it back. It fails the test unless the picture is well-formed XML.
func parsed(t *testing.T, c chart) drawnChart {
	t.Helper()
	var document struct {
		XMLName xml.Name   `xml:"http://www.w3.org/2000/svg svg"`
		Chart   drawnChart `xml:"g"`
	}
	if err := xml.Unmarshal([]byte(svg("a < b & c", c)), &document); err != nil {
		t.Fatal(err)
	}
	return document.Chart
}

// The plot spans x from 75 to 375, and y from 270 up to 60.
func TestPointsLandWhereTheScaleSays(t *testing.T) {
	for _, c := range []struct {
		steps  []float64
		points []point
		want   string
		ticks  []drawnText
	}{
		{[]float64{10, 100, 1000}, []point{{10, 0}, {100, 1500}, {1000, 2900}}, "75.0,270.0 225.0,165.0 375.0,67.0",
			[]drawnText{{225, 288, "100"}, {67, 169, "1,500"}}},
		{nil, []point{{0, 10}, {10, 30}, {60, 15}}, "75.0,200.0 125.0,60.0 375.0,165.0",
			[]drawnText{{125, 288, "10"}, {67, 64, "30"}}},
		{[]float64{0.5}, []point{{0.5, 0}}, "225.0,270.0", []drawnText{{225, 288, "0.5"}}},
	} {
		drawn := parsed(t, chart{steps: c.steps, curves: []curve{{points: c.points}}})
		if len(drawn.Lines) != 1 || drawn.Lines[0].Points != c.want {
			t.Errorf("%v was drawn as %v, want %s", c.points, drawn.Lines, c.want)
		}
		for _, tick := range c.ticks {
			if !slices.Contains(drawn.Texts, tick) {
				t.Errorf("the tick %v is not among %v", tick, drawn.Texts)
			}
		}
	}
}

func TestLabelsWithMarkupStayText(t *testing.T) {
	drawn := parsed(t, chart{xLabel: "x & s", yLabel: "y < µs", curves: []curve{{name: "<one>"}}, events: []event{{"</g>", 0}}})
	for _, label := range []string{"x & s", "y < µs", "<one>", "</g>"} {
		if !slices.ContainsFunc(drawn.Texts, func(d drawnText) bool { return d.Text == label }) {
			t.Errorf("%q is not among %v", label, drawn.Texts)
		}
	}
}
