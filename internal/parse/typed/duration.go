package typed

import (
	"fmt"
	"strings"
	"time"
)

const day = 24 * time.Hour

// Format writes a duration without the parts that are zero, such as 1h or 90d. Package duration reads it back.
func Format(d time.Duration) string {
	if d > day && d%day == 0 {
		return fmt.Sprint(int64(d/day), "d")
	}
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}
