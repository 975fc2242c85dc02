package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/integration/bench/gauge"
)

const (
	socketSampleTime = 1200 * time.Millisecond
	audiencesAtOnce  = 16
	// connectEvery keeps a caller below the rate of connections from which our agent slows it.
	connectEvery = 4 * time.Millisecond
)

// socketSample is one sample of a socketRow.
type socketSample struct {
	Calls          int
	Agent, Servers float64 // microseconds of CPU for each call
	Signature      float64 // microseconds of CPU
	Latency        float64 // the median, in milliseconds
}

// socketLoad is how a caller repeats a call.
type socketLoad struct {
	call   func(context.Context) error
	atOnce int
	every  time.Duration // from the start of one call to that of the next, at least
}

// playCaller repeats the call of a row, and prints a socketSample. The PIDs are the agent's, and then the servers'.
func playCaller(ctx context.Context, stdout io.Writer, key string, processes []string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// A deadline would be sent with each call, and cost the agent a timer that a go-spiffe client does not.
	defer time.AfterFunc(time.Minute, cancel).Stop()

	pids := make([]int, len(processes))
	for i, text := range processes {
		var err error
		if pids[i], err = strconv.Atoi(text); err != nil {
			return fmt.Errorf("reading a PID: %w", err)
		}
	}
	conn, _, err := workloadAPI(os.Getenv("SPIFFE_ENDPOINT_SOCKET"))
	if err != nil {
		return err
	}
	defer conn.Close()
	load, err := newSocketLoad(ctx, key, conn)
	if err != nil {
		return err
	}

	got, err := load.sample(ctx, pids[0], pids[1:])
	if err != nil {
		return err
	}
	return json.NewEncoder(stdout).Encode(got)
}

func newSocketLoad(ctx context.Context, key string, conn *grpc.ClientConn) (socketLoad, error) {
	client := workload.NewSpiffeWorkloadAPIClient(conn)
	switch key {
	case socketConnectKey:
		return socketLoad{call: connectAndFetch, atOnce: 1, every: connectEvery}, nil

	case socketAudienceKey:
		return socketLoad{atOnce: audiencesAtOnce, call: func(ctx context.Context) error {
			_, err := fetchOwnJWT(ctx, client, rand.Text())
			return err
		}}, nil

	case socketValidateKey:
		token, err := fetchOwnJWT(ctx, client, audience)
		req := &workload.ValidateJWTSVIDRequest{Audience: audience, Svid: token}
		return socketLoad{atOnce: 1, call: func(ctx context.Context) error {
			_, err := client.ValidateJWTSVID(asWorkload(ctx), req)
			return err
		}}, err

	case socketSecretKey:
		secrets := secretv1.NewSecretsClient(conn)
		return socketLoad{atOnce: 1, call: func(ctx context.Context) error {
			res, err := secrets.Get(asWorkload(ctx), &secretv1.GetRequest{Name: benchSecret})
			if err == nil && len(res.Value) != secretBytes {
				err = fmt.Errorf("%s has %d bytes, want %d", benchSecret, len(res.Value), secretBytes)
			}
			return err
		}}, nil
	}
	return socketLoad{}, fmt.Errorf("no call has the key %q", key)
}

func (l socketLoad) sample(ctx context.Context, agent int, servers []int) (socketSample, error) {
	if err := l.call(ctx); err != nil { // the agent meets this process
		return socketSample{}, err
	}
	before, err := gauge.CPU(servers...)
	if err != nil {
		return socketSample{}, err
	}

	latencies := make([]*[]float64, l.atOnce)
	for i := range latencies {
		latencies[i] = new([]float64)
	}
	w, err := perOp(ctx, agent, socketSampleTime, latencies, 1, func(ctx context.Context, own *[]float64) error {
		begin := time.Now()
		err := l.call(ctx)
		took := time.Since(begin)
		*own = append(*own, ms(took))
		time.Sleep(l.every - took)
		return err
	})
	if err != nil {
		return socketSample{}, err
	}

	after, err := gauge.CPU(servers...)
	var all []float64
	for _, own := range latencies {
		all = slices.Concat(all, *own)
	}
	return socketSample{
		Calls: w.n, Agent: w.cost, Servers: us(after-before) / float64(w.n), Signature: w.signature,
		Latency: spreadOf(all).p50,
	}, err
}

// connectAndFetch does what go-spiffe's FetchX509SVID does without a client: it connects, takes one response and
// disconnects.
func connectAndFetch(ctx context.Context) error {
	conn, client, err := workloadAPI(os.Getenv("SPIFFE_ENDPOINT_SOCKET"))
	if err != nil {
		return err
	}
	defer conn.Close()
	return fetchX509(ctx, client)
}

// fetchOwnJWT fails unless the caller gets exactly the identity that its environment names.
func fetchOwnJWT(ctx context.Context, c workload.SpiffeWorkloadAPIClient, audience string) (token string, err error) {
	res, err := c.FetchJWTSVID(asWorkload(ctx), &workload.JWTSVIDRequest{Audience: []string{audience}})
	if err != nil {
		return "", err
	}
	if want := os.Getenv("BENCH_WANT"); len(res.Svids) != 1 || res.Svids[0].SpiffeId != want {
		return "", fmt.Errorf("got %d JWT-SVIDs, want only one for %s", len(res.Svids), want)
	}
	return res.Svids[0].Svid, nil
}
