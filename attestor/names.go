package attestor

import (
	"errors"
	"os/user"
	"strconv"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
)

// nameTTL is how long the name of a user or group, or its absence, is cached.
const nameTTL = time.Minute

// names looks up users and groups in /etc/passwd and /etc/group. See directory for those that the files lack.
type names struct {
	now   func() time.Time
	cache *lru.Cache[nameKey, name]
}

type nameKey struct {
	group bool
	id    uint32
}

type name struct {
	value string // empty: none
	at    time.Time
}

func (n *names) user(id uint32) string {
	return n.get(nameKey{false, id}, func(s string) (string, error) {
		u, err := user.LookupId(s)
		if err != nil {
			return "", err
		}
		return u.Username, nil
	})
}

func (n *names) group(id uint32) string {
	return n.get(nameKey{true, id}, func(s string) (string, error) {
		g, err := user.LookupGroupId(s)
		if err != nil {
			return "", err
		}
		return g.Name, nil
	})
}

func (n *names) get(key nameKey, lookup func(string) (string, error)) string {
	now := n.now()
	if e, ok := n.cache.Get(key); ok && now.Sub(e.at) < nameTTL {
		return e.value
	}
	value, err := lookup(strconv.FormatUint(uint64(key.id), 10))
	var noUser user.UnknownUserIdError
	var noGroup user.UnknownGroupIdError
	if err != nil && !errors.As(err, &noUser) && !errors.As(err, &noGroup) {
		e, _ := n.cache.Get(key) // keep the cached name while the database does not answer
		return e.value
	}
	if err != nil {
		value = ""
	}
	n.cache.Add(key, name{value, now})
	return value
}
