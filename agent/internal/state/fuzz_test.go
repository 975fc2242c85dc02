package state

import (
	"bytes"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"countersign.io/countersign/agent/internal/trust"
)

// The seeds are files that an agent wrote at this time, under the bundle in testdata/trust.json.
var seedTime = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// seeds fails if a fuzzer's seeds are not where go test looks for them.
func seeds(f *testing.F) {
	f.Helper()
	if found, err := filepath.Glob(filepath.Join("testdata", "fuzz", f.Name(), "*")); err != nil || len(found) < 2 {
		f.Fatalf("found %d seeds (%v)", len(found), err)
	}
}

func seedTrust(t testing.TB) *trust.Bundles {
	t.Helper()
	tr, _, _, err := ParseTrust(must(os.ReadFile("testdata/trust.json")))
	if err != nil {
		t.Fatal(err)
	}
	return tr
}

func FuzzOwnFile(f *testing.F) {
	seeds(f)
	tr, good := seedTrust(f), must(os.ReadFile("testdata/agent.json"))
	if _, err := parseOwn(good, tr, seedTime); err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		o, err := parseOwn(data, tr, seedTime)
		if err != nil {
			return
		}
		one := must(EncodeOwn(o))
		if two := must(EncodeOwn(must(parseOwn(one, tr, seedTime)))); !bytes.Equal(one, two) {
			t.Errorf("%s became %s", one, two)
		}
	})
}

func FuzzTrustFile(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, data []byte) {
		tr, anchor, members, err := ParseTrust(data)
		if err != nil {
			return
		}
		if len(tr.Own.X509) == 0 || tr.JWT == nil {
			t.Error("taken without an authority")
		}
		one := must(EncodeTrust(tr, anchor, members))
		tr2, anchor2, members2, err := ParseTrust(one)
		if err != nil || !reflect.DeepEqual(tr.Own, tr2.Own) || len(tr.All) != len(tr2.All) || anchor2 != anchor ||
			len(members2) != len(members) {
			t.Errorf("%s is not read back: %v", one, err)
		}
	})
}

func FuzzWorkloadFile(f *testing.F) {
	seeds(f)
	tr := seedTrust(f)
	if _, err := parseWorkload(must(os.ReadFile("testdata/svid.json")), tr, seedTime); err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		w, err := parseWorkload(data, tr, seedTime)
		if err != nil {
			return
		}
		for _, s := range w.Served(seedTime) {
			if s.ID.TrustDomain() != td || !seedTime.Before(s.NotAfter) || len(s.Key) == 0 {
				t.Errorf("taken: %+v", s)
			}
		}
		one := must(EncodeWorkload(w))
		if two := must(EncodeWorkload(must(parseWorkload(one, tr, seedTime)))); !bytes.Equal(one, two) {
			t.Errorf("%s became %s", one, two)
		}
	})
}

func FuzzUsesFile(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, data []byte) {
		detached, err := ParseUses(data)
		if err != nil {
			return
		}
		one := must(EncodeUses(detached))
		two, err := ParseUses(one)
		if err != nil || !maps.EqualFunc(detached, two, time.Time.Equal) {
			t.Errorf("%s is not read back: %v", one, err)
		}
	})
}

func FuzzKeyFile(f *testing.F) {
	seeds(f)
	if _, _, err := parseKeyFile(must(os.ReadFile("testdata/key.json"))); err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		k, key, err := parseKeyFile(data)
		if err != nil {
			return
		}
		if key == nil || k.Bundles() != nil && len(k.Bundles().Own.X509) == 0 {
			t.Error("half of it is missing")
		}
		one := must(encodeKeyFile(k))
		again, _, err := parseKeyFile(one)
		if two := must(encodeKeyFile(again)); err != nil || !bytes.Equal(one, two) {
			t.Errorf("%s became %s: %v", one, two, err)
		}
	})
}
