package secretcopy

import (
	"os"
	"testing"
	"time"
)

// Receipts are stored in volumes and in the status of SecretSyncs.
func TestStoredReceipt(t *testing.T) {
	sample, err := os.ReadFile("testdata/receipt")
	if err != nil {
		t.Fatal(err)
	}
	for text, want := range map[string]Receipt{
		"v1 ABC 7 9 0": {ID: "ABC", Sequence: 7, Revision: 9},
		string(sample): {ID: "ABC", Sequence: 7, Revision: 9, ExpiresAt: time.UnixMilli(1500)},
		"v2 ABC 7 9 0": {}, "v1 ABC 7 9": {}, "v1 ABC 7 9 0 more": {}, "v1 ABC -7 9 0": {}, "": {},
	} {
		if got := ParseReceipt(text); got != want {
			t.Errorf("ParseReceipt(%q) = %v, want %v", text, got, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, seed := range []string{"ABC", "v1 ABC 7 9 1500", `{"receipt":"v1 A 1 2 0","keep":true}`, `{"keep":true}`} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if r := ParseReceipt(text); r.ID != "" && r.String() != text {
			t.Errorf("the receipt %q is written as %q", text, r)
		}
		if h := ParseHave(text); ParseHave(h.String()) != h {
			t.Errorf("%q changes when it is written as %q", text, h)
		}
	})
}
