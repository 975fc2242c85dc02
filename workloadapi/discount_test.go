package workloadapi

import "testing"

func TestDiscountIsBoundedAndNeverFree(t *testing.T) {
	c := new(conn)
	c.credit.Store(81)
	for _, step := range [][2]int{{1, 1}, {40, 5}, {50, 15}, {40, 40}} {
		if got := c.discounted(step[0]); got != step[1] {
			t.Errorf("work of %d cost %d, want %d", step[0], got, step[1])
		}
	}
}
