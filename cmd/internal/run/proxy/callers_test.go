package proxy

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// placeWith returns surroundings that have no files, and the variables that are given as NAME=VALUE.
func placeWith(variables ...string) surroundings {
	return surroundings{fstest.MapFS{}, func(name string) (string, bool) {
		for _, variable := range variables {
			if value, ok := strings.CutPrefix(variable, name+"="); ok {
				return value, true
			}
		}
		return "", false
	}}
}

func tcpRoute() *route { return &route{flag: "--outbound ROUTE", listen: address{host: "127.0.0.1"}} }

func TestAllowedUsers(t *testing.T) {
	self := uint32(os.Geteuid())
	tcp, socket := tcpRoute(), &route{listen: address{path: "/run/db.sock"}}
	unset, empty, named := placeWith(), placeWith(UsersVariable+"="), placeWith(UsersVariable+"=root, 4242")

	for _, c := range []struct {
		name  string
		flags Config
		route *route
		place surroundings
		want  []uint32 // nil: everyone
	}{
		{"--same-user", Config{SameUser: true}, tcp, unset, []uint32{self}},
		{"--allow-user", Config{Users: []string{"7"}}, tcp, unset, []uint32{self, 7}},
		{"--same-user=false", Config{AnyUser: true}, tcp, unset, nil},
		{"--same-user=false and the empty variable", Config{AnyUser: true}, tcp, empty, nil},
		{"--allow-remote-callers", Config{RemoteCallers: true}, tcp, named, nil},
		{"the empty variable", Config{}, tcp, empty, []uint32{self}},
		{"the variable", Config{}, tcp, named, []uint32{self, 0, 4242}},
		{"the variable and the flag", Config{Users: []string{"7"}}, tcp, named, []uint32{self, 7, 0, 4242}},
		{"a Unix socket", Config{}, socket, unset, nil},
		{"a Unix socket and the variable", Config{}, socket, named, nil},
		{"--same-user on a Unix socket", Config{SameUser: true}, socket, unset, []uint32{self}},
	} {
		got, err := c.flags.allowedUsers(c.route, c.place)
		if err != nil || !slices.Equal(got, c.want) {
			t.Errorf("%s: allowed users = %v, %v, want %v", c.name, got, err, c.want)
		}
	}
}

func TestTCPListenerMustNameItsUsers(t *testing.T) {
	_, err := new(Config).allowedUsers(tcpRoute(), placeWith("KUBERNETES_SERVICE_HOST=10.0.0.1"))
	if !errors.Is(err, errCallersUnnamed) || !strings.Contains(err.Error(), tcpRoute().flag) {
		t.Errorf("error = %v, want one that names the route and asks who may use it", err)
	}
}

func TestUnknownUserIsRejected(t *testing.T) {
	tcp := tcpRoute()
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
		rejected            bool
	}{
		{"no user namespace", all, "4242", false},
		{"a user namespace", some, "4242", true},
		{"a user namespace that maps nobody", "", "4242", true},
		{"another user in a user namespace", some, "7", false},
	} {
		place := placeWith()
		files := place.root.(fstest.MapFS)
		files["proc/self/uid_map"] = &fstest.MapFile{Data: []byte(c.mapping)}
		files["proc/sys/kernel/overflowuid"] = &fstest.MapFile{Data: []byte("4242\n")}

		_, err := (&Config{Users: []string{c.user}}).allowedUsers(tcpRoute(), place)
		if (err != nil) != c.rejected {
			t.Errorf("%s: error = %v, want one: %t", c.name, err, c.rejected)
		}
	}
}
