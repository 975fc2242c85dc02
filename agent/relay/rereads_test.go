package relay

import (
	"fmt"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

func TestRereadsLeaveSoonAndThenByTheMinute(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var writes atomic.Int64
		r.files.write = func(path string, data []byte, perm os.FileMode) error {
			writes.Add(1)
			return durable.WriteFile(path, data, perm)
		}
		for range 3 {
			r.CountReread(r.svid, "a", 1, false)
		}
		time.Sleep(promptDelay)
		r.wantRecords(1, 3)

		const reads = 6000 // in ten minutes
		records, total := 0, uint64(0)
		for i := range reads + 1200 {
			if i < reads {
				r.CountReread(r.svid, "a", 1, false)
			}
			time.Sleep(80 * time.Millisecond)
			n, sum := r.record()
			records, total = records+n, total+sum
		}
		if total != reads || records > promptBurst+2*11 || writes.Load() > 200 {
			t.Errorf("%d records count %d reads, after %d writes", records, total, writes.Load())
		}
	})
}

func TestRereadsCountOnceAcrossARestart(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.CountReread(r.svid, "a", 1, false)
		r.CountReread(r.svid, "a", 1, false)
		time.Sleep(promptDelay)
		first := r.nextReport()
		r.restart()
		r.connect()
		if !proto.Equal(r.nextReport(), first) || first.Traffic[0].Count != 2 {
			t.Fatalf("the report %v is not sent again", first)
		}
	})
}

func TestRereadsOfManySecretsFold(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		const reads = 10000
		r.member.Close() // so that no report leaves before the restart
		for i := range reads {
			r.CountReread(r.svid, fmt.Sprint("s", i), 1, false)
		}
		time.Sleep(promptDelay)
		r.restart() // which checks the folded counts as a member does
		r.connect()
		records, total := 0, uint64(0)
		for range 600 { // the ledger's budget spreads them over minutes
			time.Sleep(time.Second)
			n, sum := r.record()
			records, total = records+n, total+sum
		}
		if records > maxTallyBytes/400 || total != reads {
			t.Errorf("%d records count %d", records, total)
		}
	})
}

func TestRereadsFile(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.kill()
		sample, err := os.ReadFile("testdata/rereads.json")
		if err != nil || !(&files{dir: r.dir, write: durable.WriteFile}).save(stem(db)+rereadsSuffix, sample, nil) {
			t.Fatal(err)
		}
		r.start(true)
		r.connect()
		got := r.nextReport().GetTraffic()
		if len(got) != 1 || got[0].Kind != string(identity.TrafficReread) || got[0].Secret != "shop/pw" ||
			got[0].Version != 3 || got[0].Count != 2 {
			t.Errorf("got %v", got)
		}
	})
}
