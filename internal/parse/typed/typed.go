// Package typed reads values as people type them into settings, variables, flags and arguments. It accepts a spelling
// that has only one meaning, and otherwise returns an error that gives the right form. The errors do not quote the
// value, so that the caller can put it beside the key and the line.
package typed

import (
	"errors"
	"fmt"
	"math"
	"net"
	"strconv"
	"strings"
	"unicode"
)

// Number reads a whole number. It also accepts 3.0 and 6.4e7, because tools that convert YAML write them.
func Number(s string) (int64, error) {
	s = strings.TrimSpace(s)
	n, err := strconv.ParseInt(s, 0, 64)
	if digits := strings.TrimLeft(s, "+-"); len(digits) > 1 && digits[0] == '0' && isDigit(rune(digits[1])) {
		if decimal, notDecimal := strconv.ParseInt(s, 10, 64); notDecimal == nil && (err != nil || n != decimal) {
			return 0, fmt.Errorf("a leading zero may mean an octal number. Write %d", decimal)
		}
	}
	if err == nil {
		return n, nil
	}
	f, notFloat := strconv.ParseFloat(s, 64)
	_, fraction, _ := strings.Cut(s, ".")
	switch {
	case errors.Is(err, strconv.ErrRange), notFloat == nil && math.Abs(f) >= 1<<53:
		return 0, errors.New("the number is too large")
	case notFloat != nil, f != math.Trunc(f), fraction == "000": // 1.000 is a thousand in many countries
		return 0, errors.New("expected a whole number without separators, such as 1000")
	}
	return int64(f), nil
}

// Bytes reads a size: a number of bytes, or one with KiB, MiB, GiB or TiB. It refuses MB and M, which mean 1000² to
// some programs and 1024² to others.
func Bytes(s string) (int64, error) {
	s = strings.TrimSpace(s)
	number := strings.TrimRightFunc(s, unicode.IsLetter)
	unit := strings.TrimSuffix(lower(s[len(number):]), "b")
	if n, err := Number(s); err == nil || unit == "" && number == s {
		return n, err
	}
	n, err := Number(number)
	if err == nil && unit == "" {
		return n, nil
	}
	if err == nil && n >= 0 && (len(unit) == 1 || unit[1:] == "i") {
		switch shift := 10 * (1 + strings.IndexByte("kmgt", unit[0])); {
		case shift == 0:
		case len(unit) == 1:
			return 0, fmt.Errorf("the unit is ambiguous (multiples of 1000 or 1024). Write %d%siB, or the number of "+
				"bytes",
				n, strings.ToUpper(unit))
		case n > math.MaxInt64>>shift:
			return 0, errors.New("the number is too large")
		default:
			return n << shift, nil
		}
	}
	return 0, errors.New("expected a whole number of bytes, KiB, MiB, GiB or TiB, such as 64MiB")
}

// Ratio reads a decimal number or a percentage.
func Ratio(s string) (float64, error) {
	number, percent := strings.CutSuffix(strings.TrimSpace(s), "%")
	f, err := strconv.ParseFloat(strings.TrimSpace(number), 64)
	if err != nil {
		return 0, errors.New("expected a number such as 0.05, or 5%")
	}
	if percent {
		f /= 100
	}
	return f, nil
}

// Bool reads the words that YAML and Go's flags have for true and false.
func Bool(s string) (bool, error) {
	switch lower(strings.TrimSpace(s)) {
	case "true", "yes", "on", "t", "y", "1":
		return true, nil
	case "false", "no", "off", "f", "n", "0":
		return false, nil
	}
	return false, errors.New("expected true or false")
}

// List splits text at commas and white space. It is for items that can contain neither, such as addresses.
func List(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
}

// Address checks that s has the form host:port. It does not guess a missing part: the port of a member is a setting,
// and a bare port may mean this machine alone or every interface. The error suggests port if s has none.
func Address(s, port string) error {
	if _, rest, isURL := strings.Cut(s, "://"); isURL {
		if rest, _, _ = strings.Cut(rest, "/"); Address(rest, port) == nil && !strings.Contains(rest, "@") {
			return fmt.Errorf("expected host:port, not a URL. Write %s", rest)
		}
		return errors.New("expected host:port, not a URL")
	}
	if _, _, err := net.SplitHostPort(s); err == nil {
		return nil
	}
	if _, err := strconv.ParseUint(s, 10, 16); err == nil {
		return fmt.Errorf("expected host:port, such as 127.0.0.1:%s", s)
	}
	if host := strings.Trim(s, "[]"); net.ParseIP(host) != nil || host != "" && !strings.ContainsAny(host, ":, ") {
		return fmt.Errorf("expected host:port, such as %s", net.JoinHostPort(host, port))
	}
	return fmt.Errorf("expected host:port, such as ca-1.example.org:%s or [2001:db8::1]:%[1]s", port)
}

func isDigit(r rune) bool { return '0' <= r && r <= '9' }

// lower changes ASCII letters only. Unicode's rules would turn the Kelvin sign into k, and so a look-alike into a name.
func lower(s string) string {
	b := []byte(s)
	for i, c := range b {
		if 'A' <= c && c <= 'Z' {
			b[i] = c + 'a' - 'A'
		}
	}
	return string(b)
}
