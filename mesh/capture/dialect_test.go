package capture

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"

	"countersign.io/countersign/mesh/kernel"
)

// absent makes the kernel refuse a transaction as it does for a module that it lacks.
func absent() step { return step{&expr.Match{Name: "absent", Info: &xt.Unknown{7: 0}}} }

// dialectsOf returns what the kernel of a test understands. Below TestWithoutFib, that is only the matches of iptables.
func dialectsOf(t *testing.T) []dialect {
	all := dialects()
	if strings.HasPrefix(t.Name(), "TestWithoutFib") {
		all[0].toOwnAddress, all[0].hasSocket = absent(), absent()
	}
	return all
}

// Azure Linux 3 has neither nft_fib_inet nor nft_socket.
func TestWithoutFib(t *testing.T) {
	for name, test := range map[string]func(*testing.T){
		"redirect": TestRedirect, "repeat": TestRepeatWritesTheSameRules, "older": TestGuardEndsOlderConnections,
		"untracked": TestGuardRefusesUntracked, "dead proxy": TestProgramOnThePortOfADeadProxy,
		"forwarded": TestStrictPodRefusesWhatItForwards, "skipped": TestASkippedPortNeedsNoSocket,
		"closed": TestClosedPortRefusesTheCaller, "probes": TestProbesWaitForARestartedProxy,
		"later address": TestLaterAddressIsCaptured, "other pod": TestAnotherPodChangesNothing,
	} {
		t.Run(name, test)
	}
}

func TestLaterAddressIsCaptured(t *testing.T) {
	pod, far := newMeshed(t)
	pod.capture(validRequest())
	pod.startProxy()
	pod.run("ip", "addr add 192.0.2.9/24 dev eth0\naddr add 2001:db8::9/64 dev eth0 nodad", "-batch", "-")
	far.run("ip", "neigh add 2001:db8::9 lladdr 02:00:00:00:00:01 dev eth0", "-batch", "-")
	far.want(0, "192.0.2.9:80", "in pod")
	far.want(0, "[2001:db8::9]:80", "in pod")
}

func TestAnotherPodChangesNothing(t *testing.T) {
	pod, other := newSpace(t), validRequest()
	pod.capture(validRequest())
	before := pod.run("nft", "", "list", "ruleset")
	other.SkipInbound = []uint16{80}
	err := pod.as(0, func() error { return writeRules(other, podB, dialectsOf(t)) })
	if !errors.Is(err, errOtherPod) {
		t.Errorf("writing another pod's rules: %v, want %v", err, errOtherPod)
	}
	if after := pod.run("nft", "", "list", "ruleset"); after != before {
		t.Errorf("the rules are\n%s\nwant\n%s", after, before)
	}
}

func TestProbeNamesWhatIsMissing(t *testing.T) {
	for name, c := range map[string]struct {
		remove func(all []dialect)
		want   kernel.Features
	}{
		"nothing":      {func([]dialect) {}, 0},
		"nft_fib_inet": {func(all []dialect) { all[0].toOwnAddress = absent() }, 0},
		"nft_socket":   {func(all []dialect) { all[0].hasSocket = absent() }, 0},
		"any socket match": {
			func(all []dialect) { all[0].hasSocket, all[1].hasSocket = absent(), absent() }, kernel.SocketLookup,
		},
		"any address type": {
			func(all []dialect) { all[0].toOwnAddress, all[1].toOwnAddress = absent(), absent() }, kernel.AddressType,
		},
	} {
		t.Run(name, func(t *testing.T) {
			newSpace(t) // skips without the privilege
			all, own := dialects(), must(os.Readlink(ownPath))
			c.remove(all)
			err := inNewNamespace(func() error {
				if must(os.Readlink(ownPath)) == own {
					return errors.New("the probe would run in the agent's own namespace, want a new one")
				}
				if got, err := probe(all); got != c.want {
					t.Errorf("probe = %q, %v; want %q", got, err, c.want)
				}
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		})
	}
}
