package store

import (
	"encoding/json"
	"strings"
	"testing"

	"countersign.io/countersign/store/txn"
)

// withoutWording returns the part of a command's answer that every release must give: the code, the data, and the
// sentinel's prefix of each message. The data of a failed transaction has messages too.
func withoutWording(t *testing.T, answer string) string {
	t.Helper()
	var r result
	if err := decodeStrict([]byte(answer), &r); err != nil {
		t.Fatalf("got the answer %s, want a result: %v", answer, err)
	}
	r.Message, _, _ = strings.Cut(r.Message, ": ")
	var failed txn.Result
	if decodeStrict(r.Data, &failed) == nil && (failed.Conflict != "" || len(failed.Refusals) > 0) {
		if failed.Conflict != "" {
			failed.Conflict = "yes"
		}
		for i, refused := range failed.Refusals {
			failed.Refusals[i].Reason, _, _ = strings.Cut(refused.Reason, ": ")
		}
		r.Data = must[[]byte](t)(json.Marshal(failed))
	}
	return string(must[[]byte](t)(json.Marshal(r)))
}

func TestSamplesIgnoreOnlyWording(t *testing.T) {
	const (
		refused  = `{"code":"exists","message":"already exists: old"}`
		step     = `{"data":{"refusals":[{"step":1,"reason":"already exists: old"}]}}`
		conflict = `{"data":{"conflict":"old"}}`
		record   = `{"data":{"reason":"why: old","revision":1}}`
	)
	for _, tc := range []struct {
		answer, from, to string
		same             bool
	}{
		{refused, "old", "new", true},
		{refused, `"exists"`, `"invalid"`, false},
		{refused, "already exists", "duplicate", false},
		{step, "old", "new", true},
		{step, "1", "2", false},
		{step, "already exists", "not found", false},
		{conflict, "old", "new", true},
		{conflict, "old", "", false},
		{record, "old", "new", false},
	} {
		changed := strings.Replace(tc.answer, tc.from, tc.to, 1)
		if got := withoutWording(t, tc.answer) == withoutWording(t, changed); got != tc.same {
			t.Errorf("%s counts as %s: got %t, want %t", changed, tc.answer, got, tc.same)
		}
	}
}
