package identity

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestParseJWTClaims(t *testing.T) {
	const tag = "https://aws.amazon.com/tags/principal_tags/team"
	got, err := ParseJWTClaims([]string{"groups=b", tag + "=a=b, c", "groups=a"})
	if err != nil || len(got) != 2 || !slices.Equal(got["groups"], []string{"b", "a"}) || got[tag][0] != "a=b, c" {
		t.Errorf("got %v, %v", got, err)
	}
	for list, says := range map[string]string{
		"sub=x": "reserved", "SUB=x": "reserved", "Basis=x": "reserved", "azp=x": "reserved", "jti=1": "reserved",
		"\u017fub=x": "NAME=VALUE", "sub =x": "NAME=VALUE", "team": "NAME=VALUE", "=x": "NAME=VALUE",
		"a=1|A=2": "only in case", "a=1|a=1": "twice", "a=\n": "control", "a=\xff": "UTF-8",
		"a={k8s:ns}": "placeholders", "a=" + strings.Repeat("x", MaxJWTClaimBytes): "too many or too large",
		strings.Repeat("a=1|", MaxJWTClaims): "too many or too large",
	} {
		_, err := ParseJWTClaims(strings.Split(list, "|"))
		if !errors.Is(err, ErrInvalid) || !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("%.40q: got %v, want %q", list, err, says)
		}
	}
}

// FuzzParseJWTClaims checks that no decoder can take an accepted name for a reserved one.
func FuzzParseJWTClaims(f *testing.F) {
	f.Add("team=shop")
	f.Add("i\u017fs=x")
	f.Fuzz(func(t *testing.T, item string) {
		claims, _ := ParseJWTClaims([]string{item})
		for name, values := range claims {
			if name+"="+values[0] != item ||
				slices.ContainsFunc(reservedClaims, func(r string) bool { return strings.EqualFold(r, name) }) {
				t.Errorf("%q gives %q", item, claims)
			}
		}
	})
}
