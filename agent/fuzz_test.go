package agent

import (
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/state"
	workloadv1 "countersign.io/countersign/api/workload/v1"
)

// The seeds are responses from this time.
var seedTime = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// FuzzAnswer feeds a member's answers: none is for the key that was just made, so none may be taken.
func FuzzAnswer(f *testing.F) {
	if len(must(os.ReadDir("testdata/fuzz/FuzzAnswer"))) < 2 {
		f.Fatal("the seeds are missing")
	}
	tr, _, _, err := state.ParseTrust(must(os.ReadFile("internal/state/testdata/trust.json")))
	if err != nil {
		f.Fatal(err)
	}
	key := must(KeyP256.makePair())
	f.Fuzz(func(t *testing.T, data []byte) {
		var resp workloadv1.IssueX509Response
		if proto.Unmarshal(data, &resp) != nil {
			return
		}
		for _, r := range append(resp.Results, nil) {
			res, err := verifyResult(tr, r, resp.IssuerChain, resp.Revision, key, cache.Held{}, seedTime)
			if err == nil && res.Err == nil {
				t.Errorf("taken: %+v", res)
			}
		}
	})
}
