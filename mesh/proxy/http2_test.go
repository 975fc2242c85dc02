package proxy

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpctls "google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// http2Client reaches the proxy whatever host a URL names.
func (w *world) http2Client() *http.Client {
	transport := &http.Transport{
		TLSClientConfig: w.as(web), Protocols: new(http.Protocols), MaxConnsPerHost: 1,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return net.Dial("tcp", w.address) },
	}
	transport.Protocols.SetHTTP2(true)
	return &http.Client{Transport: transport, Timeout: patience}
}

func TestGRPC(t *testing.T) {
	for _, parsed := range []bool{false, true} {
		w := newWorld(t)
		if parsed {
			w.setRules(allow(web, "POST /Echo/*"))
		}
		broken := make(chan error, 4)
		server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
			for {
				var m wrapperspb.StringValue
				if err := s.RecvMsg(&m); err != nil {
					broken <- err
					return err
				} else if m.Value == "end" {
					s.SetTrailer(metadata.Pairs("why", "asked"))
					return status.Error(codes.NotFound, "ended")
				}
				s.SendMsg(&m)
			}
		}))
		go server.Serve(w.program)
		defer server.Stop()
		client := must(grpc.NewClient("passthrough:///"+w.address, grpc.WithNoProxy(),
			grpc.WithTransportCredentials(grpctls.NewTLS(w.as(web)))))
		defer client.Close()
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		defer cancel()
		open := func(method string) grpc.ClientStream {
			return must(client.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method))
		}
		say := func(s grpc.ClientStream, text string, want codes.Code) {
			t.Helper()
			s.SendMsg(wrapperspb.String(text))
			if err := s.RecvMsg(new(wrapperspb.StringValue)); status.Code(err) != want {
				t.Fatalf("parsed %v, %s: %v; want %v", parsed, text, err, want)
			}
		}
		say(open("/Echo/A"), "end", codes.NotFound) // an answer of trailers only
		a, b := open("/Echo/A"), open("/Echo/B")
		say(a, "one", codes.OK)
		say(b, "one", codes.OK)
		if parsed {
			say(open("/Admin/A"), "one", codes.PermissionDenied)
			w.setRules(allow(web, "POST /Echo/*"), deny(web, "/Echo/B"))
			if err := receive(t, broken); err == io.EOF {
				t.Error("the program took the cut for the end of the stream")
			}
			say(b, "two", codes.Internal)
			w.awaitDenial(identity.TrafficCut, intention.ReasonDenied)
		}
		say(a, "two", codes.OK)
		if say(a, "end", codes.NotFound); len(a.Trailer()["why"]) != 1 {
			t.Errorf("trailer: %v", a.Trailer())
		}
	}
}

// All streams are open at once, on one connection.
func TestHTTP2ManyStreams(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET"))
	const streams = 600
	var arrived, clients sync.WaitGroup
	arrived.Add(streams)
	s := &http.Server{
		Protocols: new(http.Protocols), HTTP2: &http.HTTP2Config{MaxConcurrentStreams: streams},
		Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { arrived.Done(); arrived.Wait() }),
	}
	s.Protocols.SetUnencryptedHTTP2(true)
	go s.Serve(w.program)
	defer s.Close()
	client := w.http2Client()
	textOf(must(client.Head("https://db/"))) // denied; the client now has the program's settings
	for range streams {
		clients.Go(func() {
			if a, err := client.Get("https://db/"); err != nil || textOf(a) != "200 " {
				t.Error(a, err)
			}
		})
	}
	clients.Wait()
}

func (w *world) dialFrames() (*tls.Conn, *http2.Framer) {
	c := w.dialTLS(w.as(web))
	io.WriteString(c, http2.ClientPreface)
	f := http2.NewFramer(c, c)
	f.WriteSettings()
	return c, f
}

func headerBlock(pairs ...string) []byte {
	var b bytes.Buffer
	e := hpack.NewEncoder(&b)
	for i := 0; i < len(pairs); i += 2 {
		e.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1], Sensitive: true})
	}
	return b.Bytes()
}

func TestHTTP2Floods(t *testing.T) {
	get := headerBlock(":method", "GET", ":scheme", "https", ":authority", "db", ":path", "/hang")
	reset := func(f *http2.Framer, i uint32) error {
		f.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: get, EndHeaders: true})
		return f.WriteRSTStream(2*i+1, http2.ErrCodeCancel)
	}
	for name, flood := range map[string]func(*http2.Framer, uint32) error{
		"resets": reset,
		"headers without end": func(f *http2.Framer, i uint32) error {
			if i == 0 {
				return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: get})
			}
			return f.WriteContinuation(1, false, headerBlock("x", strings.Repeat("~", 8000)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, stopClock)
			w.setRules(allow(web, "GET"))
			w.serveHTTP(func(_ http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/hang" {
					<-r.Context().Done()
				}
			})
			c, _ := w.dialFrames()
			frames := http2.NewFramer(bufio.NewWriter(c), nil)
			go func() {
				for i := uint32(0); flood(frames, i) == nil; i++ {
				}
			}()
			if _, err := io.ReadAll(c); strings.Contains(fmt.Sprint(err), "timeout") {
				t.Error("the flood was not stopped")
			}
			if got := textOf(must(w.http2Client().Get("https://db/"))); got != "200 " {
				t.Error(got)
			}
		})
	}
}
