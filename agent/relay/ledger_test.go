package relay

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/errcode"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

func TestDenialsAtOnceAndSumsByTheMinute(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.report(false, slices.Repeat([]identity.Traffic{count(web, "/", false), count(web, "/", true)}, 50)...)
		r.wantRecords(pairDenials, pairDenials)
		r.report(false, count(web, "/", true), count(web+"2", "/", true))
		r.wantRecords(1, 1)
		time.Sleep(time.Minute)
		r.report(false, count(web, "/", false))
		r.wantRecords(0, 0)
		time.Sleep(r.delay)
		r.wantRecords(2, 101-pairDenials)
		r.report(true)
		r.wantRecords(1, 1)
		r.report(false, count(web, "/", false))
		r.wantRecords(0, 0)
		go r.Stop()
		r.wantRecords(1, 1)
		if r.Report(r.svid, "late", 1, nil, true) != errStopping {
			t.Error("a stopped agent takes reports")
		}
		if !errors.Is(errStopping, errcode.ErrAgentStopping) { // it also ends a proxy's watch of its rules
			t.Errorf("the error %q lacks the code of a stopping agent", errStopping)
		}
	})
}

func TestCountsSurviveAndCountOnce(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		traffic := []identity.Traffic{count(web, "/", true), count(web, "/", false)}
		r.report(false, traffic...)
		first := r.nextReport()
		for i, fault := range []func(){
			r.connect,
			func() { r.answer(&nodev1.Recorded{Id: "another"}); time.Sleep(answerTime) },
			func() { r.answer(&nodev1.Recorded{Id: first.Id, Refused: "disk full"}); time.Sleep(minRetry) },
			func() { r.restart(); r.connect() },
		} {
			if fault(); !proto.Equal(r.nextReport(), first) {
				t.Fatalf("fault %d: not the same report", i)
			}
		}
		r.sequence-- // the proxy got no answer
		r.report(false, traffic...)
		r.restart()
		time.Sleep(3 * time.Hour) // the workload has ended
		r.connect()
		r.wantRecords(2, 2)
		r.wantFiles(0)
	})
}

func TestRefusedCountsAreGivenUpVisibly(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.report(false, count(web, "/", true))
		r.answer(&nodev1.Recorded{Id: r.nextReport().Id, Refused: "no", Invalid: true})
		r.report(false, count(web, "/", true))
		r.nextReport()
		r.kill()
		time.Sleep(2 * identity.MaxTrafficAge)
		lost := r.Stats().Lost
		r.start(true)
		r.connect()
		r.answer(&nodev1.Recorded{Id: r.nextReport().Id, Refused: "too old"})
		time.Sleep(time.Second)
		if r.wantFiles(0); lost != 1 || r.Stats() != (Stats{Lost: 1}) {
			t.Errorf("lost %d, then %+v", lost, r.Stats())
		}
	})
}

func TestLoudWorkloadCrowdsOutNobody(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.files.dir = ""
		const n = 3000
		flood := func() (out []identity.Traffic) {
			for i := range n {
				out = append(out, count(web, fmt.Sprint("/", i), false))
			}
			return out
		}
		r.report(true, flood()...)
		first, quiet := r.nextReport(), count(db, "/", true)
		quiet.To = web
		r.Report(newSVID(web), "p", 1, []identity.Traffic{quiet}, false)
		r.sent()
		r.answer(&nodev1.Recorded{Id: first.Id})
		second := r.nextReport()
		if second.Traffic[0].To != web {
			t.Error("the quiet workload waits for more than one report")
		}
		r.answer(&nodev1.Recorded{Id: second.Id})
		records, total := r.record()
		r.report(true, flood()...)
		more, sum := r.record()
		if s := r.Stats(); records+more > sumBurst || s.Waiting == 0 || s.Folded == 0 {
			t.Errorf("%d records at once, %+v", records+more, s)
		}
		for total += sum; r.Stats().Waiting > 0; total += sum {
			time.Sleep(30 * time.Second)
			_, sum = r.record()
		}
		for _, x := range first.Traffic {
			total += x.Count
		}
		if total != 2*n {
			t.Errorf("%d of %d are on record", total, 2*n)
		}
	})
}

func TestFoldingKeepsEveryCount(t *testing.T) {
	for level, vary := range []func(*bucket, int){
		func(b *bucket, i int) { b.Path = fmt.Sprint("/", i) },
		func(b *bucket, i int) { b.minute += int64(i) },
		func(b *bucket, i int) { b.From = fmt.Sprint(web, i) },
		func(b *bucket, i int) { b.Rule = fmt.Sprint("r", i) },
		func(b *bucket, i int) { b.Port += uint16(i) },
	} {
		var y tally
		for i := range 400 {
			x := count(web, "/", i%2 == 0)
			b := bucket{x.Flow, 1}
			vary(&b, i)
			x.Flow = b.Flow
			y.add(x, b.minute)
			if y.fold(minTallyBytes); y.size > minTallyBytes {
				t.Fatalf("level %d: %d bytes", level, y.size)
			}
		}
		sums := map[bool]uint64{}
		for b, x := range y.counts {
			sums[x.Denied] += x.Count
			if _, err := identity.NormalizeTraffic(*x, x.Last); err != nil || level < 1 && b.minute == 0 ||
				level < 2 && x.From != web || level < 4 && x.Port != 80 {
				t.Errorf("level %d: %+v: %v", level, b, err)
			}
		}
		if sums[true] != 200 || sums[false] != 200 {
			t.Errorf("level %d: %v", level, sums)
		}
	}
}

func plainCount(peer string, denied bool) identity.Traffic {
	x := count("", "", denied)
	x.Kind, x.Peer = identity.TrafficConnection, peer
	return x
}

func TestPeersTakeNothingFromNamedCallers(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.files.dir = ""
		const strangers, named = 3000, 300
		traffic := []identity.Traffic{plainCount("shop/old", false)}
		for i := range strangers {
			traffic = append(traffic, plainCount(fmt.Sprintf("10.0.%d.%d", i/256, i%256), i%2 == 0))
		}
		for i := range named {
			traffic = append(traffic, count(fmt.Sprint(web, i), "/", i < allDenials))
		}
		r.report(true, traffic...)
		exact, peers, total := 0, map[string]bool{}, uint64(0)
		drain := func() {
			for m := r.nextReport(); m != nil; m = r.nextReport() {
				for _, x := range m.Traffic {
					if x.Peer != "" {
						peers[x.Peer], total = true, total+x.Count
					} else if x.From != identity.Folded && x.Path == "/" {
						exact++
					}
				}
				r.answer(&nodev1.Recorded{Id: m.Id})
			}
		}
		if drain(); exact != named || len(peers) > peerBurst+pairDenials+10 {
			t.Errorf("at once: %d named callers and %d peers", exact, len(peers))
		}
		for r.Stats().Waiting > 0 {
			time.Sleep(time.Minute)
			drain()
		}
		if total != strangers+1 || !peers["shop/old"] || !peers[identity.Folded] {
			t.Errorf("%d connections of %d peers", total, len(peers))
		}
	})
}

func TestPeersSurviveFoldingAndARestart(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var traffic []identity.Traffic
		for i := range 1500 {
			x := plainCount("db.legacy", false)
			x.Kind, x.Port = identity.TrafficOutside, uint16(i+1)
			traffic = append(traffic, x)
		}
		r.report(false, traffic...)
		time.Sleep(time.Second) // the rest between two writes of the file
		r.restart()
		r.connect()
		var total uint64
		for r.Stats().Waiting > 0 {
			time.Sleep(time.Minute)
			_, sum := r.record()
			total += sum
		}
		if total != 1500 {
			t.Errorf("%d are on record", total)
		}
	})
}
