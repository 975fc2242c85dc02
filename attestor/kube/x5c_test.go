package kube

import (
	"bytes"
	"testing"

	"countersign.io/countersign/internal/testing/idptest"
)

// Some providers publish a certificate beside a good key that Go cannot parse, or that is of another key.
func TestCertificateBesideAKeyIsIgnored(t *testing.T) {
	good := idptest.New(t).JWKS()
	for members, usable := range map[string]bool{
		`"x5c":["AAAA"]`: true, `"x5c":"!"`: true, `"x5t":"short"`: true, `"x5u":"%"`: true, `"d":null`: true,
		`"x5c":["AAAA"],"d":"AAAA"`: false,
	} {
		keys, err := parseJWKS(bytes.Replace(good, []byte(`"kid"`), []byte(members+`,"kid"`), 1))
		if (len(keys) == 1) != usable {
			t.Errorf("with %s: %d keys, %v", members, len(keys), err)
		}
	}
}
