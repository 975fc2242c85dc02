package files

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/nameservice"
)

// The answers of a directory, besides numbers.
const (
	unknown = -1 - iota
	failing
	hanging
)

const dynamicUser = 61234

// directory is a name service that has one user.
type directory struct {
	answer, asked atomic.Int64
	hung          atomic.Bool
}

func ownerRig(t *testing.T, settings string, answer int) (*rig, *directory) {
	r, d := folderRig(t, keyAndCert+", owner: web"+settings), &directory{}
	d.answer.Store(int64(answer))
	r.keepers[0].lookUp = func(ctx context.Context, _ nameservice.Database, _ string) (uint32, error) {
		answer := d.answer.Load()
		d.asked.Add(1)
		switch answer {
		case unknown:
			return 0, nameservice.ErrNotFound
		case hanging:
			d.hung.Store(true)
			<-ctx.Done()
			return 0, ctx.Err()
		case failing:
			return 0, errors.New("no answer in time")
		}
		return uint32(answer), nil
	}
	return r, d
}

// keyOwners lists the owners of the keys in all generations.
func (r *rig) keyOwners() (owners []int) {
	paths, _ := filepath.Glob(r.dir + "/..at-*/key")
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			owners = append(owners, int(info.Sys().(*syscall.Stat_t).Uid))
		}
	}
	return owners
}

func TestFilesOutlastAnOutageOfTheDirectory(t *testing.T) {
	if max(os.Geteuid(), os.Getegid()) >= firstDynamicID {
		t.Skip("needs a user who cannot be a dynamic one")
	}
	r, d := ownerRig(t, "", os.Geteuid())
	r.start()
	r.renew()
	key := r.read("key")

	d.answer.Store(unknown)
	r.untilHealth(503, ownerMissing)
	r.issue(ecKey())
	r.awaitComparison()
	if got := r.read("key"); got != key {
		t.Errorf("the key is %q, want the one from before the outage", got)
	}

	d.answer.Store(int64(os.Geteuid()))
	r.until("the renewal is written", func() bool { return r.writes() == 2 })
}

func TestFilesOfADynamicUserExistOnlyWhileThatUserDoes(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	r, d := ownerRig(t, "", unknown)
	r.start()
	r.issue(ecKey())
	r.untilHealth(503, ownerMissing)
	must(t, r.written()) // or systemd would never start the service whose user that is

	d.answer.Store(dynamicUser)
	r.untilHealth(200, "ready")
	r.renew()

	d.answer.Store(failing)
	r.untilHealth(503, "not current")
	if r.read("key") == "" {
		t.Error("a lookup that got no answer has removed the key")
	}

	d.answer.Store(unknown)
	r.untilHealth(503, ownerMissing)
	if owners := r.keyOwners(); len(owners) > 0 {
		t.Errorf("keys of %v are left, want none", owners)
	}
}

func TestFilesFollowTheOwnersNumber(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	r, d := ownerRig(t, "", 1234)
	r.start()
	r.renew()
	r.renew()
	d.answer.Store(1235)
	r.until("all keys have the new number", func() bool {
		owners := r.keyOwners()
		return len(owners) > 0 && !slices.Contains(owners, 1234)
	})
}

func TestOwnerIsLookedUpForEachWriteAndNotForEachComparison(t *testing.T) {
	r, d := ownerRig(t, "", os.Geteuid())
	k := r.keepers[0]
	k.interval = time.Hour
	wantLookups := func(after string, want int64) {
		t.Helper()
		select {
		case <-k.wake: // as keep does
		default:
		}
		must(t, k.update(t.Context()))
		if got := d.asked.Load(); got != want {
			t.Errorf("%d lookups after %s, want %d", got, after, want)
		}
	}

	r.issue(ecKey())
	wantLookups("the first write", 1)
	wantLookups("a comparison", 1)
	r.issue(ecKey())
	wantLookups("a renewal", 2)
	r.removeDirectory()
	wantLookups("a repair", 3)
}

func TestLookupDelaysNoWithdrawal(t *testing.T) {
	r, d := ownerRig(t, ", when_ended: remove", os.Geteuid())
	r.start()
	r.renew()
	d.answer.Store(hanging)
	r.until("a lookup hangs", d.hung.Load)

	r.feed.OnX509ContextWatchError(status.Error(codes.PermissionDenied, "no identity"))
	r.until("the key is gone", func() bool { return r.read("key") == "" })
}

func TestUnknownOwnerAtTheStartRemovesOnlyADynamicUsersFiles(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	r, _ := ownerRig(t, ", layout: plain", unknown)
	must(t, errors.Join(os.WriteFile(r.dir+"/cert", []byte("root's"), 0o600),
		os.WriteFile(r.dir+"/key", []byte("a stopped service's"), 0o600), os.Chown(r.dir+"/key", dynamicUser, 0)))
	r.start()
	r.untilHealth(503, ownerMissing)
	if r.read("cert") == "" || r.read("key") != "" {
		t.Errorf("the files have %q and %q, want only root's", r.read("cert"), r.read("key"))
	}
}

func TestOnceRejectsAnUnknownOwner(t *testing.T) {
	r, _ := ownerRig(t, ", layout: plain", unknown)
	r.Once = true
	must(t, os.WriteFile(r.dir+"/key", []byte("earlier"), 0o600))
	r.issue(ecKey())
	err := r.run(t.Context())
	if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), `owner "web" was not found`) ||
		r.read("key") != "earlier" {
		t.Errorf("got %v and the key %q, want an error about the owner and no change", err, r.read("key"))
	}
}
