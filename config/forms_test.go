package config

import (
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
)

// oldForms returns the earlier checks, each a single regexp.
func oldForms() map[string]*regexp.Regexp {
	return map[string]*regexp.Regexp{
		"cluster": regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?$`),
		"label":   regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`),
		"account": regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?/[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$`),
	}
}

// TestFormsAreTheSame: the separate checks of length and form accept the same strings as the earlier regexps.
func TestFormsAreTheSame(t *testing.T) {
	now := map[string]func(string) bool{"cluster": isClusterName, "label": isKubeLabel, "account": isKubeAccount}
	rng := rand.New(rand.NewPCG(1, 2))
	var all []string
	for _, n := range []int{0, 1, 2, 3, 61, 62, 63, 64, 65, 126, 127, 128, 252, 253, 254, 255, 300} {
		run := strings.Repeat("a", n)
		for _, around := range []string{
			"%s", "-%s", "%s-", ".%s", "%s.", "A%s", "%sA", "x.%s", "%s.x", "*.%s", "x/%s", "%s/x", "/%s", "%s/",
			"x/y/%s", "x/%s.y", "%s\n", "\n%s", "a b%s", "é%s", "_%s", "a_%s", "a..%s", "a-.%s",
		} {
			all = append(all, strings.Replace(around, "%s", run, 1))
		}
	}
	const alphabet = "aaaa09zZ-._/*\n é\x00"
	for range 20_000 {
		b := make([]byte, rng.IntN(9))
		for i := range b {
			b[i] = alphabet[rng.IntN(len(alphabet))]
		}
		all = append(all, string(b))
	}
	for name, old := range oldForms() {
		took := 0
		for _, s := range all {
			want := old.MatchString(s)
			if got := now[name](s); got != want {
				t.Errorf("%s: %q: %t, and was %t", name, s, got, want)
			}
			if want {
				took++
			}
		}
		if took < 20 {
			t.Errorf("%s takes only %d of these: they show little", name, took)
		}
	}
}

func TestBucketNamesAreBounded(t *testing.T) {
	a := strings.Repeat("a", 63)
	for url, ok := range map[string]bool{
		"s3://aa?region=a": false, "s3://aaa?region=a": true,
		"s3://" + a + "?region=a": true, "s3://a" + a + "?region=a": false,
		"s3://aaa?region=a" + a: true, "s3://aaa?region=aa" + a: false,
	} {
		if _, err := ParseBucket(url); (err == nil) != ok {
			t.Errorf("%s: %v", url, err)
		}
	}
}
