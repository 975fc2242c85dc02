package files

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/nameservice"
)

// lookUpEvery is how many comparisons with the disk may pass before an owner's name is looked up again. A lookup may
// start a process, which would be too costly for each of them.
const lookUpEvery = 5

// The numbers that systemd lends to the user and the group of a service with DynamicUser=.
const firstDynamicID, lastDynamicID = 61184, 65519

var (
	errNoOwner     = errors.New("was not found on this machine. Give an existing name or a numeric ID")
	errInterrupted = errors.New("the agent has news")
)

// lookUpFunc is nameservice.Service.ID.
type lookUpFunc func(ctx context.Context, db nameservice.Database, name string) (uint32, error)

// ownership is the result of looking up a folder's owner and group.
type ownership struct {
	uid, gid int       // 0: this process's
	known    bool      // a lookup has succeeded
	err      error     // of the last lookup
	at       time.Time // of the last lookup; zero: the next one is due
}

// isName tells the name of a user or a group from a number, and from no setting.
func isName(text string) bool { return strings.Trim(text, "-0123456789") != "" }

// numberOf parses a setting that is no name.
func numberOf(text string) (int, error) {
	n, err := strconv.ParseUint(cmp.Or(text, "0"), 10, 31)
	return int(n), err
}

func (d *folder) namesOwner() bool { return isName(d.Owner) || isName(d.Group) }

// updateOwner looks up the owner and the group before a write, and at intervals. It withdraws the files when a name
// has another number.
//
// systemd gives the number of a dynamic user to another service once the first has stopped, so such a user's files
// also go when the name is not found. Other files stay then, because a directory that is down gives the same answer,
// and so does a misspelt name.
//
// It returns errInterrupted if the agent has news meanwhile, so that a slow directory delays no withdrawal.
func (k *keeper) updateOwner(ctx context.Context, beforeWrite bool) error {
	if !beforeWrite && time.Since(k.owner.at) < lookUpEvery*k.interval {
		return k.owner.err
	}
	k.owner.at = time.Time{}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answer := make(chan ownership, 1)
	go func() { answer <- k.lookUpOwner(ctx) }()
	var now ownership
	select {
	case now = <-answer:
	case <-k.wake:
		return errInterrupted
	}

	was := k.owner
	k.owner.err, k.owner.at = now.err, time.Now()
	gone := errors.Is(now.err, errNoOwner)
	if gone && k.once {
		k.owner.err = fmt.Errorf("%w: %w", identity.ErrInvalid, now.err) // bad input changes nothing
	} else if moved := now.known && was.known && (now.uid != was.uid || now.gid != was.gid); gone || moved {
		var names []string
		for _, f := range k.Files {
			if moved || mayHaveDynamicOwner(filepath.Join(k.Path, f.Name)) {
				names = append(names, f.Name)
			}
		}
		// Only spiffe-helper's folders have more directories, and they name no owner.
		if err := k.dirs[0].Withdraw(names...); err != nil {
			k.owner.err = errors.Join(now.err, fmt.Errorf("removing the files of the previous owner: %w", err))
			return k.owner.err
		}
	}
	if now.known {
		k.owner.uid, k.owner.gid, k.owner.known = now.uid, now.gid, true
	}
	return k.owner.err
}

// mayHaveDynamicOwner reports whether a file's owner or group is a dynamic one. That is assumed if the file's link is
// missing, because the file may still be in a generation.
func mayHaveDynamicOwner(path string) bool {
	info, err := os.Stat(path)
	if err != nil {
		return true
	}
	st := info.Sys().(*syscall.Stat_t)
	return isDynamic(st.Uid) || isDynamic(st.Gid)
}

func isDynamic(id uint32) bool { return id >= firstDynamicID && id <= lastDynamicID }

func (k *keeper) lookUpOwner(ctx context.Context) ownership {
	find := func(key string, db nameservice.Database, text string) (int, error) {
		if !isName(text) {
			return numberOf(text)
		}
		id, err := k.lookUp(ctx, db, text)
		if errors.Is(err, nameservice.ErrNotFound) {
			return 0, fmt.Errorf("%s %q %w", key, text, errNoOwner)
		} else if err != nil {
			return 0, fmt.Errorf("%w: looking up the %s: %w", identity.ErrUnavailable, key, err)
		}
		return int(id), nil
	}
	uid, noUser := find("owner", nameservice.Users, k.Owner)
	gid, noGroup := find("group", nameservice.Groups, k.Group)
	err := errors.Join(noUser, noGroup)
	return ownership{uid: uid, gid: gid, known: err == nil, err: err}
}
