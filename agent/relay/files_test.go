package relay

import (
	"bytes"
	"encoding/base64"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
)

func TestRestartHasTheLastRules(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.wantRules(none)
		r.push(r.set(4, "old")...)
		r.push(r.set(5, "a", "b")...)
		for _, name := range r.wantFiles(2) {
			if data, _ := os.ReadFile(name); bytes.Contains(data, base64.StdEncoding.AppendEncode(nil, r.svid.Key)) {
				t.Errorf("%s has the key", name)
			}
		}
		r.restart()
		r.wantRules("ab")
		r.restart()
		if r.connect(); r.sent().GetSubscribe().GetRevision() != 5 {
			t.Error("the agent does not follow the rules before a proxy is back")
		}
		r.push(r.set(4, "old")...)
		r.wantRules("ab")
		r.kill()
		r.start(false)
		r.wantRules(none)
		r.wantFiles(0)
	})
}

func TestFailedWriteLeavesNoOlderRules(t *testing.T) {
	for _, suffix := range []string{".rules", rulesSuffix} {
		for _, applied := range []bool{false, true} {
			withRig(t, func(t *testing.T, r *rig) {
				var full atomic.Bool
				r.files.write = func(path string, data []byte, perm os.FileMode) error {
					if !full.Load() || !strings.HasSuffix(path, suffix) {
						return durable.WriteFile(path, data, perm)
					}
					if set, _, _ := r.Rules(r.svid); set.Revision != 4 {
						t.Error("a set is served while the disk has an older one")
					}
					if full.Store(false); applied {
						durable.WriteFile(path, data, perm)
					}
					return syscall.ENOSPC
				}
				r.wantRules(none)
				r.push(r.set(4, "allow")...)
				full.Store(true)
				r.push(r.set(5, "deny")...)
				r.wantRules("deny")
				r.wantFiles(0)
				time.Sleep(checkClockEvery)
				r.restart()
				r.wantRules("deny")
			})
		}
	}
}

// TestMeshFiles opens the samples, as they are and damaged.
func TestMeshFiles(t *testing.T) {
	for name, damage := range map[string][]string{
		"intact":  nil,
		"newer":   {`"version":1`, `"version":2`},
		"torn":    {"}", ""},
		"renamed": {db, web},
		"altered": {"two", "one", `"request"`, `"other"`},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(t *testing.T, r *rig) {
				samples, _ := filepath.Glob("testdata/mesh/*")
				for _, path := range samples {
					data, err := os.ReadFile(path)
					r.files.save(filepath.Base(path), []byte(strings.NewReplacer(damage...).Replace(string(data))), err)
				}
				r.wantFiles(3)
				if r.restart(); damage != nil {
					r.wantRules(none)
					r.wantFiles(0)
				} else if r.wantRules("onetwo").Revision != 5 || r.Stats().Waiting != 3 {
					t.Errorf("%+v", r.Stats())
				}
			})
		})
	}
}

func TestUnsavedFilesAreFailingTasks(t *testing.T) {
	for name, give := range map[string]func(*rig){
		"save the rules for proxies":        func(r *rig) { r.wantRules(none); r.push(r.set(4, "allow")...) },
		"save the counts for the audit log": func(r *rig) { r.CountReread(r.svid, "a", 1, false) },
		"save the revocations":              func(r *rig) { _ = r.revoke(true, web) },
	} {
		withRig(t, func(t *testing.T, r *rig) {
			var tasks task.Supervisor
			r.Start(tasks.Context(t.Context()))
			var repaired atomic.Bool
			r.files.write = func(path string, data []byte, perm os.FileMode) error {
				if !repaired.Load() {
					return syscall.ENOSPC
				}
				return durable.WriteFile(path, data, perm)
			}
			give(r)
			time.Sleep(task.ReportAfter + checkClockEvery)
			if got := tasks.Failing(); len(got) != 1 || got[0].Name != name {
				t.Errorf("with a full disk, the failing tasks are %v, want %q", got, name)
			}
			repaired.Store(true)
			time.Sleep(2 * checkClockEvery)
			if got := tasks.Failing(); len(got) != 0 {
				t.Errorf("after the repair, the failing tasks are %v, want none", got)
			}
		})
	}
}
