package anchor

import (
	"encoding/json"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func sample(t testing.TB) string {
	raw, err := os.ReadFile("testdata/anchors.json")
	if err != nil {
		t.Fatal(err)
	}
	return string(raw)
}

func TestAnchorsSample(t *testing.T) {
	s, err := Parse([]byte(sample(t)))
	if err != nil || len(s.Roots) != 1 || len(s.Logs) != 2 || !s.Logs[0].Alarms() {
		t.Fatalf("%+v, %v", s, err)
	}
	for _, edit := range [][2]string{
		{`"version":1`, `"version":2`}, {`"version":1,`, ``}, {`"logs"`, `"log"`}, {`"hash":"`, `"hash":"0`},
		{`"roots":["MI`, `"roots":["AA`}, {`"member":"`, `"name":"`}, {`{`, `[`},
	} {
		raw := strings.Replace(sample(t), edit[0], edit[1], 1)
		if _, err := Parse([]byte(raw)); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%q: got %v", edit, err)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(sample(f)))
	f.Fuzz(func(t *testing.T, raw []byte) {
		s, err := Parse(raw)
		if err != nil {
			return
		}
		once, err := json.Marshal(s)
		if err != nil {
			return // a time zone that only reading accepts
		}
		again, err := Parse(once)
		if twice, _ := json.Marshal(again); err != nil || string(once) != string(twice) {
			t.Errorf("%s became %s: %v", once, twice, err)
		}
	})
}

func TestLogKeepsFirstAndDailyHeads(t *testing.T) {
	var l Log
	start := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	const hours = 200 * 24
	for hour := range hours {
		l.Add(Head{Seq: uint64(hour + 1), Time: start.Add(time.Duration(hour) * time.Hour)})
	}
	n := len(l.Heads)
	if n != maxHeads || l.Heads[0].Seq != 1 || l.Heads[n-2].Seq != hours-24 || l.Last().Seq != hours {
		t.Errorf("%d heads: %v", n, l.Heads)
	}
}

func TestCertificatesBelowAnUpstream(t *testing.T) {
	a := identity.Authority{Kind: identity.AuthorityX509, Cert: []byte("own"), Roots: [][]byte{[]byte("root")}}
	want := []Certificate{{DER: a.Roots[0], Root: true}}
	if got := CertificatesOf(&a); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v", got)
	}
	a.TaintedAt, want = time.Now(), append(want, Certificate{DER: a.Cert, Compromised: true})
	if got := CertificatesOf(&a); !reflect.DeepEqual(got, want) {
		t.Errorf("tainted: got %+v", got)
	}
}
