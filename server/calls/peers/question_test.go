package peers

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
)

type (
	request = memberv1.AskSitesRequest
	part    = memberv1.SiteAnswer
	stream  = grpc.ServerStreamingServer[part]
)

// cluster holds the ports of the other members.
type cluster map[string]*bufconn.Listener

// add serves the handler, or no call at all if it is nil.
func (c cluster) add(t *testing.T, id string, handler func(*request, stream) error) {
	g := grpc.NewServer()
	if handler != nil {
		memberv1.RegisterSitesServer(g, sites{handler: handler})
	}
	c[id] = bufconn.Listen(1 << 16)
	go g.Serve(c[id])
	t.Cleanup(g.Stop)
}

type sites struct {
	memberv1.UnsafeSitesServer
	handler func(*request, stream) error
}

func (s sites) AskSites(req *request, out stream) error { return s.handler(req, out) }

func (c cluster) Members() (all []MemberStatus) {
	for id := range c {
		all = append(all, MemberStatus{ID: id})
	}
	return all
}

func (c cluster) Dial(_ context.Context, m identity.Member) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+m.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return c[m.ID].DialContext(ctx)
		}))
}

func echo(req *request, out stream) error { return out.Send(&part{Id: fmt.Sprint(req.Revision)}) }

func TestAskAllCollectsAnswersAndNamesSilentMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		others := cluster{}
		others.add(t, "well", echo)
		others.add(t, "skipped", echo)
		others.add(t, "old", nil)
		others.add(t, "hung", func(req *request, out stream) error {
			err := echo(req, out)
			<-out.Context().Done()
			return errors.Join(err, out.Context().Err())
		})

		var answers, failed []string
		self, start := Self{MemberID: "self", Log: slog.New(slog.DiscardHandler)}, time.Now()
		silent := Question[request, part]{
			Method: memberv1.Sites_AskSites_FullMethodName, Handler: echo, Limit: time.Minute,
			Skip: func(member string) bool { return member == "skipped" },
			Next: func(last *part) *request {
				if last.GetId() == "1" {
					return &request{Revision: 2}
				}
				return nil
			},
			Failed: func(member string, cause error) { failed = append(failed, fmt.Sprint(member, " ", cause != nil)) },
		}.AskAll(t.Context(), self, others, &request{Revision: 1}, func(member string, p *part) {
			answers = append(answers, member+" "+p.Id)
		})

		slices.Sort(answers)
		if want := []string{"hung 1", "self 1", "self 2", "well 1", "well 2"}; !slices.Equal(answers, want) {
			t.Errorf("answers = %q, want %q", answers, want)
		}
		if want := []string{"old true", "hung true"}; !slices.Equal(failed, want) {
			t.Errorf("failures, and whether they have a cause = %q, want %q", failed, want)
		}
		want := []string{"member hung (no answer): sites", "member old (older version): sites"}
		if got := silent.Gaps("sites"); !slices.Equal(got, want) {
			t.Errorf("gaps = %q, want %q", got, want)
		}
		if took := time.Since(start); took != time.Minute {
			t.Errorf("the question took %v of simulated time, want its limit", took)
		}
	})
}

func TestBatchSendsFullPartsUntilAnError(t *testing.T) {
	for _, failure := range []error{nil, errors.New("the stream has ended")} {
		var sent []string
		out := NewBatch(func(p *part) error {
			sent = append(sent, p.Id)
			return failure
		}, 3)
		for _, item := range []string{"aa", "b", "cccc", "d"} {
			out.MakeRoom(len(item))
			out.Part.Id += item
		}

		want := []string{"aab", "cccc", "d"}
		if failure != nil {
			want = want[:1]
		}
		if err := out.Flush(); !errors.Is(err, failure) || !slices.Equal(sent, want) {
			t.Errorf("sent %q with the error %v, want %q and %v", sent, err, want, failure)
		}
	}
}
