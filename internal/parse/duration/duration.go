// Package duration reads the durations in settings, flags and manifests. It is not a part of package typed, so that
// programs which use the SDK do not link Prometheus's library.
package duration

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"countersign.io/countersign/internal/parse/typed"
)

// ErrSyntax is the error of Parse when it has no more specific advice.
var ErrSyntax = errors.New("expected a duration, such as 90s, 15m, 1h30m or 7d")

// Parse reads the durations of Go, and those of Prometheus, which add whole days and weeks. A day has 24 hours. It
// rejects a bare number, because "keep: 90" means days to the same person to whom "ttl: 3600" means seconds.
func Parse(s string) (time.Duration, error) {
	s = strings.TrimSpace(s)
	if d, err := time.ParseDuration(s); err == nil {
		return d, nil
	}
	if n, err := strconv.ParseUint(s, 10, 32); err == nil {
		seconds := typed.Format(time.Duration(n) * time.Second)
		if seconds != fmt.Sprint(n, "s") {
			seconds = fmt.Sprintf("%ds (%s)", n, seconds)
		}
		return 0, fmt.Errorf("the unit is missing. Write %s if you mean seconds, or add m, h or d", seconds)
	}

	d, err := model.ParseDurationAllowNegative(s)
	if err != nil {
		return 0, ErrSyntax
	}
	if strings.Contains(s, "y") {
		return 0, errors.New("months and years are not supported, because they differ in length. Use days, such as " +
			"30d or 365d")
	}
	return time.Duration(d), nil
}
