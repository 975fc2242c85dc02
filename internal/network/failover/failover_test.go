package failover

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
)

// The table in server/servertest/failovertest runs beside each caller. These tests cover what it does not show.

func TestOnlyAFinalErrorIsWrapped(t *testing.T) {
	answers := map[string]error{"127.0.0.1:1": identity.ErrUnavailable, "127.0.0.1:2": identity.ErrDenied}
	ask := func(address string) error { return fmt.Errorf("member %s: %w", address, answers[address]) }
	addresses := []string{"127.0.0.1:1", "127.0.0.1:2"}
	patient := &resolve.Dialer{HeadStart: time.Hour}
	unavailable := func(err error) bool { return errors.Is(err, identity.ErrUnavailable) }

	err := InTurn(t.Context(), patient, addresses, unavailable, ask)
	if !errors.Is(err, identity.ErrDenied) || unavailable(err) || !strings.Contains(err.Error(), addresses[0]) {
		t.Errorf("got %v, want only a refusal whose text also names %s", err, addresses[0])
	}
	err = InTurn(t.Context(), patient, addresses, Always, ask)
	if !errors.Is(err, identity.ErrDenied) || !unavailable(err) {
		t.Errorf("got %v, want the errors of both members", err)
	}
}

func TestNoSuccessWithoutAMember(t *testing.T) {
	omit := func(string, error) error { return nil }
	for _, addresses := range [][]string{nil, {"no port"}} {
		conn, err := Members{Addresses: addresses, Dialer: new(resolve.Dialer), Explain: omit}.Dial(t.Context())
		if conn != nil || !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("Dial to %q = %v, %v; want ErrUnavailable", addresses, conn, err)
		}
	}
}

func TestNoAttemptAfterTheContextHasEnded(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	attempts := 0
	err := InTurn(ctx, new(resolve.Dialer), []string{"127.0.0.1:1", "127.0.0.1:2"}, Always, func(string) error {
		attempts++
		cancel()
		return ctx.Err()
	})
	if attempts != 1 || !errors.Is(err, context.Canceled) {
		t.Errorf("got %v after %d attempts, want context.Canceled after 1", err, attempts)
	}
}

func TestAnEndedContextIsToldFromAMembersTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dead := &resolve.Dialer{Connect: func(ctx context.Context, _, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}}
		members := Members{Addresses: []string{"127.0.0.1:1"}, Dialer: dead, Timeout: time.Minute}
		want := Unreachable("127.0.0.1:1", context.DeadlineExceeded).Error()
		for limit, ends := range map[time.Duration]bool{time.Second: true, time.Hour: false} {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			_, err := members.Dial(ctx)
			cancel()
			if !errors.Is(err, identity.ErrUnavailable) || err.Error() != want {
				t.Errorf("with a limit of %v: got %v, want %s", limit, err, want)
			}
			if got := errors.Is(err, context.DeadlineExceeded); got != ends {
				t.Errorf("with a limit of %v: the error wraps the context's: got %v, want %v", limit, got, ends)
			}
		}
	})
}

func TestSlowNamesComeLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dialer := &resolve.Dialer{Lookup: func(_ context.Context, host string) ([]string, error) {
			delay, err := time.ParseDuration(host)
			time.Sleep(delay)
			return []string{"192.0.2.1"}, err
		}}
		var got []string
		err := InTurn(t.Context(), dialer, []string{"20s:1", "6s:1", "10ms:1", "127.0.0.1:1"}, Always,
			func(address string) error {
				got = append(got, address)
				return identity.ErrUnavailable
			})
		if want := []string{"10ms:1", "127.0.0.1:1", "6s:1", "20s:1"}; !slices.Equal(got, want) {
			t.Errorf("tried %v (%v), want %v", got, err, want)
		}
		time.Sleep(time.Minute) // lets the last lookups end
	})
}

func TestOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var order Order
		expect := func(when, want string) {
			t.Helper()
			got := strings.Join(order.Of([]string{"a"}, []string{"b", "a"}, []string{"c"}), "")
			if got != want {
				t.Errorf("%s: the order is %s, want %s", when, got, want)
			}
		}
		expect("at first", "abc")
		order.Demote("b")
		time.Sleep(time.Second)
		order.Demote("a")
		expect("after b and then a have failed", "cba")
		time.Sleep(demoteFor)
		expect("a minute later", "abc")
	})
}

func TestShuffledSpreadsClients(t *testing.T) {
	group, firsts := []string{"a", "b", "c"}, map[string]bool{}
	for range 200 {
		firsts[Shuffled(group, []string{"d"})[0]] = true
	}
	if len(firsts) != len(group) || firsts["d"] {
		t.Errorf("these came first: %v; want exactly %v", firsts, group)
	}
}
