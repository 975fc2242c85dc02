package kube

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestWhichIDTokenLogsIn(t *testing.T) {
	type claims = map[string]any
	r := newProviderRig(t, nil)
	people := providerOf("people", r.ci)
	people.Login, people.Require = &identity.Login{}, []string{"email=ann@example.org"}
	if err := r.SetProviders([]identity.Provider{people, providerOf("jobs", r.ci)}); err != nil {
		t.Fatal(err)
	}
	token := func(changes claims) string {
		all := claims{"email": "ann@example.org", "nonce": "n", "iat": time.Now().Unix()}
		maps.Copy(all, changes)
		return r.ci.Token(all)
	}
	both := []string{"countersign", "other"}
	for name, c := range map[string]struct{ provider, token, rejection string }{
		"a person":                    {"people", token(nil), ""},
		"two audiences, issued to us": {"people", token(claims{"aud": both, "azp": "countersign"}), ""},
		"an unknown provider":         {"other", token(nil), "configured for logins"},
		"a provider for jobs":         {"jobs", token(nil), "configured for logins"},
		"no JWT":                      {"people", "a.b", "well-formed"},
		"a pod's token":               {"people", token(claims{"kubernetes.io": claims{}}), "issuer"},
		"another issuer":              {"people", token(claims{"iss": r.ci.URL + "/other"}), "issuer"},
		"another audience":            {"people", token(claims{"aud": "other"}), "audience"},
		"another client":              {"people", token(claims{"azp": "other"}), "another client"},
		"two audiences and no client": {"people", token(claims{"aud": both}), "another client"},
		"another login's nonce":       {"people", token(claims{"nonce": "other"}), "nonce"},
		"no time of issue":            {"people", token(claims{"iat": nil}), "iat"},
		"an hour old":                 {"people", token(claims{"iat": time.Now().Add(-time.Hour).Unix()}), "iat"},
		"not valid yet":               {"people", token(claims{"nbf": time.Now().Add(time.Hour).Unix()}), "clocks"},
		"an unverified address":       {"people", token(claims{"email_verified": false}), "verified email"},
	} {
		_, err := r.VerifyLogin(t.Context(), c.provider, []byte(c.token), "n")
		if (err == nil) != (c.rejection == "") || !strings.Contains(fmt.Sprint(err), c.rejection) {
			t.Errorf("%s: got the error %v, want the rejection %q", name, err, c.rejection)
		}
	}
}
