package main

import (
	"fmt"
	"math"
	"testing"
)

func TestSlowestOf(t *testing.T) {
	const page = "other_bucket{le=\"9.0\"} 99\nw_bucket{le=\"0.1\"} %d # {request_id=\"a\"} 0.05\n" +
		"w_bucket{le=\"2.5\"} %d\nw_bucket{le=\"+Inf\"} %d\n"
	for counts, want := range map[[3]int]float64{
		{0, 0, 0}: 0, {7, 7, 7}: 0.1, {7, 8, 8}: 2.5, {7, 7, 8}: math.Inf(1),
	} {
		if got := slowestOf(fmt.Sprintf(page, counts[0], counts[1], counts[2]), "w"); got != want {
			t.Errorf("with the counts %v: got %v, want %v", counts, got, want)
		}
	}
}
