package store

import (
	"fmt"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

func TestSharedDecoderKeepsRecordsApart(t *testing.T) {
	for raw, valid := range map[string]bool{
		`{"key":"b"}`: true, ` {"key":"b"} `: true,
		``: false, `{"key":"b"`: false, `{"key":"b"}{}`: false, `{"key":"b"}}`: false, `{"key":"b","new":1}`: false,
	} {
		var d strictDecoder
		if err := d.decode([]byte(`{"key":"a"} `), new(keyData)); err != nil {
			t.Fatal(err)
		}

		var got keyData
		err := d.decode([]byte(raw), &got)
		if (err == nil) != valid || (valid && got.Key != "b") {
			t.Errorf("the second record %q gave %+v and the error %v, want valid = %v", raw, got, err, valid)
		}
	}
}

func TestTableIsReadWithOneDecoder(t *testing.T) {
	const entries = 100
	s, w, _ := newStore(t)
	for i := range entries {
		must[identity.Entry](t)(w.CreateEntry(t.Context(), now,
			entryFor(fmt.Sprint("e", i), fmt.Sprint("/", i), "k8s:cluster:c", "k8s:ns:a")))
	}
	tx := must[*bbolt.Tx](t)(s.db.Begin(false))
	defer tx.Rollback()

	raw := entryTable.in(state{tx}).Get([]byte("e0"))
	alone := testing.AllocsPerRun(10, func() { decodeStrict(raw, new(entryRecord)) })
	together := testing.AllocsPerRun(10, func() { must[[]*entryRecord](t)(entryTable.all(state{tx})) }) / entries
	if together > alone*2/3 {
		t.Errorf("a record of a table takes %.1f allocations, want far fewer than the %.0f of one alone",
			together, alone)
	}
}

func TestLongestEntryTTLs(t *testing.T) {
	s, w, _ := newStore(t)
	for id, ttl := range map[string]time.Duration{"long": 2 * time.Hour, "short": time.Hour} {
		e := entryFor(id, "/"+id, "k8s:cluster:c", "k8s:ns:a")
		e.X509TTL, e.JWTTTL = ttl, ttl/60
		must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
	}
	if err := w.DeleteEntry(t.Context(), "long"); err != nil {
		t.Fatal(err)
	}
	if x509, jwt := s.LongestEntryTTLs(); x509 != 2*time.Hour || jwt != 2*time.Minute {
		t.Errorf("lifetimes = %v and %v, want those of the deleted entry", x509, jwt)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if x509, jwt := openAt(t, s.dir).LongestEntryTTLs(); x509 != time.Hour || jwt != time.Minute {
		t.Errorf("lifetimes after a restart = %v and %v, want those of the remaining entry", x509, jwt)
	}
}
