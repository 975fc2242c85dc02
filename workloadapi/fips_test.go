package workloadapi

import (
	"bytes"
	"encoding/json"
	"testing"

	"countersign.io/countersign/api/bundledoc"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	var key struct{ X5c [][]byte }
	if err := json.Unmarshal([]byte(fipstest.Key(t, "")), &key); err != nil {
		t.Fatal(err)
	}
	out, err := bundledoc.Marshal(&identity.Bundle{X509: key.X5c})
	if err != nil || !bytes.Contains(out, []byte("x5c")) {
		t.Errorf("%s, %v", out, err)
	}
}
