package main

import (
	"regexp"
	"testing"
)

func TestTheDrainBringsItsFillAndNoOtherCase(t *testing.T) {
	o := options{cases: regexp.MustCompile(caseDrain)}
	for _, s := range scenarios {
		if wanted := s.name == caseFill || s.name == caseDrain; o.selects(s) != wanted {
			t.Errorf("%s: selected is not %v", s.name, wanted)
		}
	}
}
