package proxy

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
)

const (
	hostNetwork   = "proc/sys/net/core/netdev_max_backlog"
	ownNetwork    = "proc/sys/net/core/somaxconn"
	initElsewhere = "proc/1/net/dev"
)

// placeWith returns surroundings that have the given files, and the variables that are given as NAME=VALUE.
func placeWith(things ...string) surroundings {
	network := &fstest.MapFile{Sys: &syscall.Stat_t{Ino: 1}}
	root := fstest.MapFS{"proc/self/net/dev": network, "proc/1/net/dev": network}
	env := map[string]string{}
	for _, thing := range things {
		if name, value, ok := strings.Cut(thing, "="); ok {
			env[name] = value
		} else {
			root[thing] = &fstest.MapFile{Sys: &syscall.Stat_t{Ino: 2}}
		}
	}
	return surroundings{root, func(name string) string { return env[name] }}
}

func TestAllowedUsers(t *testing.T) {
	const inPod, named = "KUBERNETES_SERVICE_HOST=10.0.0.1", UsersVariable + "=root, 4242"
	self := uint32(os.Geteuid())
	tcp, socket := address{host: "127.0.0.1"}, address{path: "/run/db.sock"}
	machine, pod := placeWith(hostNetwork), placeWith(inPod, ownNetwork)

	for _, c := range []struct {
		name   string
		flags  Config
		listen address
		place  surroundings
		want   []uint32 // nil: everyone
	}{
		{"a machine", Config{}, tcp, machine, []uint32{self}},
		{"a machine that is a system container", Config{}, tcp, placeWith(ownNetwork), []uint32{self}},
		{"a pod", Config{}, tcp, pod, nil},
		{"a Docker container", Config{}, tcp, placeWith(".dockerenv", ownNetwork), nil},
		{"a Podman container", Config{}, tcp, placeWith("run/.containerenv", ownNetwork), nil},
		{"a pod in the host's network", Config{}, tcp, placeWith(inPod, hostNetwork), []uint32{self}},
		{"a container in the host's network", Config{}, tcp, placeWith(".dockerenv", hostNetwork), []uint32{self}},
		{"a container that hides /proc/sys", Config{}, tcp, placeWith(".dockerenv"), []uint32{self}},
		{
			"a container that runs systemd", Config{}, tcp, placeWith(".dockerenv", ownNetwork, "run/systemd/system"),
			[]uint32{self},
		},
		{"a namespace on a machine", Config{}, tcp, placeWith(".dockerenv", ownNetwork, initElsewhere), []uint32{self}},
		{"--same-user in a pod", Config{SameUser: true}, tcp, pod, []uint32{self}},
		{"--allow-user in a pod", Config{Users: []string{"7"}}, tcp, pod, []uint32{self, 7}},
		{"--same-user=false", Config{AnyUser: true}, tcp, placeWith(hostNetwork, named), nil},
		{"--allow-remote-callers", Config{RemoteCallers: true}, tcp, placeWith(hostNetwork, named), nil},
		{"the variable", Config{}, tcp, placeWith(hostNetwork, named), []uint32{self, 0, 4242}},
		{"the variable and the flag", Config{Users: []string{"7"}}, tcp, placeWith(named), []uint32{self, 7, 0, 4242}},
		{"a Unix socket", Config{}, socket, placeWith(hostNetwork, named), nil},
		{"--same-user on a Unix socket", Config{SameUser: true}, socket, machine, []uint32{self}},
	} {
		got, err := c.flags.allowedUsers(c.listen, c.place)
		if err != nil || !slices.Equal(got, c.want) {
			t.Errorf("%s: allowed users = %v, %v, want %v", c.name, got, err, c.want)
		}
	}
}

func TestUnknownUserIsRejected(t *testing.T) {
	tcp := address{host: "127.0.0.1"}
	for _, name := range []string{"no-such-user", "*", "-1", "4294967296"} {
		_, err := new(Config).allowedUsers(tcp, placeWith(UsersVariable+"="+name))
		if err == nil || !strings.Contains(err.Error(), UsersVariable) {
			t.Errorf("the variable names %q: error = %v, want one that names the variable", name, err)
		}

		_, err = (&Config{Users: []string{name}}).allowedUsers(tcp, placeWith())
		if err == nil || !strings.Contains(err.Error(), "--allow-user") {
			t.Errorf("the flag names %q: error = %v, want one that names the flag", name, err)
		}
	}
}

func TestUserWhomOutsidersLookLikeIsRejected(t *testing.T) {
	const all, some = "         0          0 4294967295\n", "         0     100000      65536\n"
	for _, c := range []struct {
		name, mapping, user string
		place               surroundings
		rejected            bool
	}{
		{"no user namespace", all, "4242", placeWith(hostNetwork), false},
		{"a user namespace", some, "4242", placeWith(hostNetwork), true},
		{"a user namespace that maps nobody", "", "4242", placeWith(hostNetwork), true},
		{"another user in a user namespace", some, "7", placeWith(hostNetwork), false},
		{"a container that outsiders cannot reach", some, "4242", placeWith(".dockerenv", ownNetwork), false},
	} {
		files := c.place.root.(fstest.MapFS)
		files["proc/self/uid_map"] = &fstest.MapFile{Data: []byte(c.mapping)}
		files["proc/sys/kernel/overflowuid"] = &fstest.MapFile{Data: []byte("4242\n")}

		_, err := (&Config{Users: []string{c.user}}).allowedUsers(address{host: "127.0.0.1"}, c.place)
		if (err != nil) != c.rejected {
			t.Errorf("%s: error = %v, want one: %t", c.name, err, c.rejected)
		}
	}
}
