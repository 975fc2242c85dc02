package main

import (
	"slices"
	"strconv"
	"time"
)

// spread is what is told of many samples.
type spread struct{ p50, p99, min, max float64 }

func spreadOf(samples []float64) spread {
	if len(samples) == 0 {
		return spread{}
	}
	s := slices.Sorted(slices.Values(samples))
	at := func(q float64) float64 { return s[min(int(q*float64(len(s))), len(s)-1)] }
	return spread{p50: at(0.5), p99: at(0.99), min: s[0], max: s[len(s)-1]}
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
func us(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

// sigs shows a CPU time as a number of signatures. Both are in microseconds.
func sigs(cost, signature float64) string {
	if signature == 0 {
		return "? sig"
	}
	return figure(cost/signature) + " sig"
}

// threeDigits is figure with at least three significant digits.
func threeDigits(x float64) string {
	if x >= 100 {
		return figure(x)
	}
	return strconv.FormatFloat(x, 'g', 3, 64)
}

// figure shows at least two significant digits, and no exponent.
func figure(x float64) string {
	digits := 0
	for limit := 9.95; x != 0 && x < limit && digits < 6; limit /= 10 {
		digits++
	}
	s := strconv.FormatFloat(x, 'f', digits, 64)
	for i := len(s) - 3; digits == 0 && i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}
