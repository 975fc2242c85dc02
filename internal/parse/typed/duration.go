package typed

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode"
)

const day = 24 * time.Hour

// ErrNotDuration is the error of Duration when it has no more specific advice.
var ErrNotDuration = errors.New("expected a duration, such as 90s, 15m, 1h30m or 7d")

// Duration reads what time.ParseDuration reads, and also days, weeks, words and spaces: 1d, 2 weeks, 1H 30min. A day
// has 24 hours, and m is a minute. It refuses a bare number, because "keep: 90" means days to the same person to whom
// "ttl: 3600" means seconds. It refuses months and years, whose lengths vary.
func Duration(s string) (time.Duration, error) {
	s = strings.TrimSpace(s)
	if d, err := time.ParseDuration(s); err == nil {
		return d, nil
	}
	if n, err := strconv.ParseUint(s, 10, 32); err == nil {
		seconds := Format(time.Duration(n) * time.Second)
		if seconds != fmt.Sprint(n, "s") {
			seconds = fmt.Sprintf("%ds (%s)", n, seconds)
		}
		return 0, fmt.Errorf("the unit is missing. Write %s if you mean seconds, or add m, h or d", seconds)
	}
	rest, negative := strings.CutPrefix(s, "-")
	if rest == "" {
		return 0, ErrNotDuration
	}
	var sum, last time.Duration
	for rest != "" {
		var number, word string
		number, rest = leading(rest, func(r rune) bool { return isDigit(r) || r == '.' })
		word, rest = leading(rest, unicode.IsLetter)
		if _, err := strconv.ParseFloat(number, 64); err != nil {
			return 0, ErrNotDuration
		}
		unit, err := unitOf(word, last)
		if err != nil {
			return 0, err
		}
		if unit == 0 || last != 0 && unit >= last {
			return 0, ErrNotDuration
		}
		base := min(unit, time.Hour)
		part, err := time.ParseDuration(number + strings.TrimPrefix(Format(base), "1"))
		if err != nil || part > (math.MaxInt64-sum)/(unit/base) {
			return 0, errors.New("the duration is too long")
		}
		sum, last = sum+part*(unit/base), unit
	}
	if negative {
		sum = -sum
	}
	return sum, nil
}

// leading cuts the characters of one class off s, and the white space after them.
func leading(s string, class func(rune) bool) (head, rest string) {
	rest = strings.TrimLeftFunc(s, class)
	return s[:len(s)-len(rest)], strings.TrimSpace(rest)
}

// unitOf returns zero for an unknown word. last is the unit before it.
func unitOf(word string, last time.Duration) (time.Duration, error) {
	if word == "M" && last != time.Hour {
		return 0, errors.New("a capital M may mean minutes or months. Write m for minutes, or use days, such as 30d")
	}
	switch lower(word) {
	case "ms", "msec", "millisecond", "milliseconds":
		return time.Millisecond, nil
	case "s", "sec", "secs", "second", "seconds":
		return time.Second, nil
	case "m", "min", "mins", "minute", "minutes":
		return time.Minute, nil
	case "h", "hr", "hrs", "hour", "hours":
		return time.Hour, nil
	case "d", "day", "days":
		return day, nil
	case "w", "week", "weeks":
		return 7 * day, nil
	case "mo", "mon", "month", "months", "y", "yr", "yrs", "year", "years":
		return 0, errors.New("months and years are not supported, because they differ in length. Use days, such as " +
			"30d or 365d")
	}
	return 0, nil
}

// Format writes a duration without the parts that are zero, such as 1h or 90d. Duration reads it back.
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
