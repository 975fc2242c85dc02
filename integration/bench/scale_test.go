package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/zstd"

	"countersign.io/countersign/integration/cluster"
)

func folderOf(t *testing.T, files map[string]string) string {
	t.Helper()
	dir, all := t.TempDir(), fstest.MapFS{}
	for name, text := range files {
		all[name] = &fstest.MapFile{Data: []byte(text)}
	}
	if err := os.CopyFS(dir, all); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestTheDefaultLimitIsTheCharts(t *testing.T) {
	values, err := os.ReadFile("../../deploy/chart/values.yaml")
	if err != nil {
		t.Fatal(err)
	}
	_, members, _ := strings.Cut(string(values), "\nmembers:")
	_, limits, _ := strings.Cut(members, "limits: ")
	if want := fmt.Sprintf("{memory: %vGi}", chartMemory/1024.0); firstLine(limits) != want {
		t.Errorf("the chart limits members to %s, and make scale to %s", firstLine(limits), want)
	}
}

func TestCgroups(t *testing.T) {
	for _, c := range []struct{ own, parent, limit, peak, events string }{
		{
			"4:memory:/a/b\n0::/\n", "memory/a/b",
			"memory.limit_in_bytes", "memory.max_usage_in_bytes", "memory.oom_control",
		},
		{"0::/a/b\n", "a", "memory.max", "memory.peak", "memory.events"},
		{own: "0::/c/d\n"},
	} {
		root := folderOf(t, map[string]string{
			"proc/self/cgroup": c.own, "sys/fs/cgroup/memory/a/b/tasks": "",
			"sys/fs/cgroup/a/cgroup.subtree_control": "cpu memory\n", "sys/fs/cgroup/c/cgroup.subtree_control": "cpu\n",
		})
		groups, err := findCgroups(root, 3)
		if (err != nil) != (c.parent == "") {
			t.Fatalf("%q: %v", c.own, err)
		} else if err != nil {
			continue
		}
		if _, err := groups.add("ca-1"); err != nil {
			t.Fatal(err)
		}
		dir := groups.made[0]
		if limit, _ := os.ReadFile(filepath.Join(dir, c.limit)); string(limit) != "3145728" ||
			filepath.Dir(dir) != filepath.Join(root, "sys/fs/cgroup", c.parent) {
			t.Errorf("%q: %s has the limit %q", c.own, dir, limit)
		}
		o := new(outcome)
		if o.readCgroups(groups) == nil {
			t.Errorf("%q: a cgroup that does not count its OOM kills passed", c.own)
		}
		os.WriteFile(filepath.Join(dir, c.peak), []byte("2097152\n"), 0o600)
		for kills := range 2 {
			events := fmt.Appendf(nil, "oom_kill_disable 0\noom_kill %d\n", kills)
			os.WriteFile(filepath.Join(dir, c.events), events, 0o600)
			if err := o.readCgroups(groups); (err != nil) != (kills > 0) || o.oomKills != kills || o.cgroupPeak != 2 {
				t.Errorf("%q with %d kills: %d kills, a peak of %v, %v", c.own, kills, o.oomKills, o.cgroupPeak, err)
			}
		}
	}
}

func TestCountAuditTakesEachRenewalOnce(t *testing.T) {
	const renewal = `{"action":"issue.x509","outcome":"ok"}` + "\n"
	const text = renewal + `{"action":"admin.create_entry","outcome":"ok"}` + "\n"
	encoder, err := zstd.NewWriter(nil)
	if err != nil {
		t.Fatal(err)
	}
	packed := string(encoder.EncodeAll([]byte(text), nil))
	files := map[string]string{"1.jsonl.zst": packed, "2.jsonl.zst": packed, "2.jsonl": text, "3.jsonl": text + "\x00"}
	dir, o := folderOf(t, files), new(outcome)
	for name := range files {
		if err := o.countAudit(filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	if o.svids != 3 || o.auditBytes != float64(3*len(renewal)) {
		t.Errorf("%v SVIDs in %v bytes, want 3 in %d", o.svids, o.auditBytes, 3*len(renewal))
	}
}

func TestDelaysOverlap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender, from := net.Pipe()
		to, receiver := net.Pipe()
		go copyLate(to, from, time.Minute)
		begin := time.Now()
		for _, b := range []byte("abc") {
			sender.Write([]byte{b})
			time.Sleep(time.Second)
		}
		sender.Close()
		if got, err := io.ReadAll(receiver); string(got) != "abc" || time.Since(begin) != 63*time.Second {
			t.Errorf("%q after %v: %v", got, time.Since(begin), err)
		}
	})
}

func TestARelayRefusesAndOpensAgain(t *testing.T) {
	member, err := net.Listen("tcp", "127.0.0.1:0")
	address, freeErr := cluster.FreeAddress()
	if err := errors.Join(err, freeErr); err != nil {
		t.Fatal(err)
	}
	defer member.Close()
	go func() {
		for conn, err := member.Accept(); err == nil; conn, err = member.Accept() {
			conn.Write([]byte("hello"))
			conn.Close()
		}
	}()
	r := &delayRelay{address: address, target: member.Addr().String()}
	for range 2 {
		if err := r.open(t.Context()); err != nil {
			t.Fatal(err)
		}
		conn, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(conn); !bytes.Equal(got, []byte("hello")) {
			t.Errorf("got %q: %v", got, err)
		}
		conn.Close()
		r.refuse()
		r.running.Wait()
		if _, err := net.Dial("tcp", address); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Fatalf("the port of a dead member: %v", err)
		}
	}
}
