package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"shop/raftcache"
)

var ctx = context.Background()

func must[T any](value T, _ *http.Response, err error) T {
	check(err)
	return value
}

func connect() *raftcache.APIClient {
	client, err := Connect()
	check(err)
	return client
}

func expect(t *testing.T, expected, actual any) {
	t.Helper()
	if !reflect.DeepEqual(expected, actual) {
		t.Errorf("expected %v, got %v", expected, actual)
	}
}

func increments(keys ...string) raftcache.BatchRequest {
	batch := raftcache.BatchRequest{Atomic: raftcache.PtrBool(true)}
	for _, key := range keys {
		operation := raftcache.NewIncrOperation("incr")
		operation.SetKey(key)
		batch.Operations = append(batch.Operations, raftcache.BatchOperation{IncrOperation: operation})
	}
	return batch
}

// TestCommon sends one request to each endpoint of the fast path.
func TestCommon(t *testing.T) {
	client := connect()
	keys := client.KeysAPI
	_, err := keys.PutKey(ctx, "common").Body("1").Ttl(time.Hour.String()).Execute()
	check(err)
	must(keys.GetKey(ctx, "common").Execute())
	must(keys.IncrementKey(ctx, "common").Max(5).Execute())
	must(client.BatchAPI.GetMany(ctx).KeyList(*raftcache.NewKeyList([]string{"YQ==", "Yg=="})).Execute())
	_, err = keys.DeleteKey(ctx, "common").Execute()
	check(err)
}

// TestTour checks what main.go in the guide does not show.
func TestTour(t *testing.T) {
	client, key := connect(), "a//b ?é+%"
	keys, batch := client.KeysAPI, client.BatchAPI
	expect(t, int64(1<<60), must(keys.IncrementKey(ctx, key).By(1<<60).Execute()).Value)
	expect(t, int64(7_200_000), must(keys.ExpireKey(ctx, key).Ttl("2h").Execute()).GetTtlMs())
	expect(t, key, must(keys.ListKeys(ctx).Prefix("a//").Values(true).Execute()).Entries[0].GetKey())
	expect(t, "0", string(must(keys.GetKey(ctx, "stock:{concert}").Wait("1s").Execute())))
	missing, _ := keys.HeadKey(ctx, "missing").Execute()
	expect(t, 404, missing.StatusCode)
	_, err := keys.ReleaseRefreshLease(ctx, key).RecacheToken(1).Execute()
	check(err)

	many := must(batch.GetMany(ctx).KeyList(*raftcache.NewKeyList([]string{"c3RvY2s6e2NvbmNlcnR9"})).Execute())
	expect(t, "{\"lengths\":[1]}\n0", string(many))
	commands := raftcache.NewCommandsRequest([][]any{{"HSET", "h", "f", 1}, {"HGETALL", "h"}, {"INCR", "h"}})
	replies := must(batch.ExecuteCommands(ctx).CommandsRequest(*commands).Execute()).Results
	expect(t, map[string]any{"f": "1"}, replies[1].Result)
	expect(t, true, strings.HasPrefix(replies[2].GetError(), "WRONGTYPE"))

	expect(t, 3, len(must(client.ClusterAPI.GetCluster(ctx).Execute()).Members))
	expect(t, 3, len(must(client.ClusterAPI.GetOverview(ctx).Execute()).Nodes))
	expect(t, false, must(client.MonitoringAPI.GetUsage(ctx).Execute()).Restricted)
	expect(t, "ok\n", must(client.MonitoringAPI.GetHealth(ctx).Execute()))
	_, err = client.BackupAPI.EndBackup(ctx, must(client.BackupAPI.BeginBackup(ctx).Execute()).Id).Execute()
	check(err)
	expect(t, int64(1), must(keys.DeleteKeys(ctx).Prefix("a//").Execute()).Deleted)
}

// TestWrongClock requires that a request and a batch each recover from a rejected date.
func TestWrongClock(t *testing.T) {
	client := connect()
	offset := &client.GetConfig().HTTPClient.Transport.(*Failover).clockOffset
	offset.Store(time.Hour.Microseconds())
	expect(t, int64(1), must(client.KeysAPI.IncrementKey(ctx, "a").Execute()).Value)
	offset.Store(time.Hour.Microseconds())
	batch := must(client.BatchAPI.ExecuteBatch(ctx).BatchRequest(increments("a", "b")).Execute())
	expect(t, int64(2), batch.Results[0].GetCounter())
}

// TestLoad increments counters until its input ends, and compares them with the number of calls.
func TestLoad(t *testing.T) {
	client := connect()
	var rounds atomic.Int64
	var stop atomic.Bool
	var workers sync.WaitGroup
	for i := 0; i < 32; i++ {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for ; !stop.Load(); rounds.Add(1) {
				must(client.KeysAPI.IncrementKey(ctx, "single").Execute())
				must(client.BatchAPI.ExecuteBatch(ctx).BatchRequest(increments("x", "y")).Execute())
			}
		}()
	}
	io.ReadAll(os.Stdin)
	stop.Store(true)
	workers.Wait()
	for _, key := range []string{"single", "x", "y"} {
		expect(t, fmt.Sprint(rounds.Load()), string(must(client.KeysAPI.GetKey(ctx, key).Execute())))
	}
}

// TestRules sends a batch to a scripted server. The call is canceled when the script runs out.
func TestRules(t *testing.T) {
	const ok, rejected = `{"status":"ok","code":200}`, `{"status":"date_rejected","code":409,"time_us":1}`
	const unavailable = `{"status":"unavailable","code":503}`
	for _, each := range []struct {
		script []string
		keys   int
		err    error
	}{
		{[]string{"503", "504", "proxy", "drop", ok}, 1, nil},
		{[]string{"503", unavailable, rejected, ok}, 2, nil},
		{[]string{ok + "," + rejected}, 1, nil},
		{[]string{"504", rejected, ok}, 1, nil},
		{[]string{ok + "," + unavailable, rejected, ok}, 1, nil},
		{[]string{"503", "drop", rejected, ok}, 1, nil}, // Go resends the dropped request
		{[]string{"504", "401"}, 1, ErrOutcomeUnknown},
		{[]string{"proxy", "503"}, 1, ErrOutcomeUnknown},
		{[]string{`{"status":"date_superseded","code":409}`}, 1, ErrOutcomeUnknown},
		{[]string{"503", unavailable}, 1, ErrNotApplied},
	} {
		t.Run(strings.Join(each.script, " "), func(t *testing.T) {
			var lock sync.Mutex
			script, keys := each.script, map[string]bool{}
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				lock.Lock()
				defer lock.Unlock()
				keys[r.Header.Get("Idempotency-Key")+r.Header.Get("Idempotency-Time")] = true
				step, status := script[0], 0
				script = script[1:]
				fmt.Sscan(step, &status)
				switch {
				case step == "drop":
					panic(http.ErrAbortHandler)
				case step == "proxy":
					w.WriteHeader(503)
				case status != 0:
					w.Header().Set("Content-Type", "application/problem+json")
					w.WriteHeader(status)
				default:
					w.Header().Set("Content-Type", "application/json")
					fmt.Fprintf(w, `{"results":[%s],"later_field":1}`, step)
				}
			}))
			defer server.Close()
			t.Setenv("RAFTCACHE_URLS", server.URL)
			client := connect()
			failover := client.GetConfig().HTTPClient.Transport.(*Failover)
			call, cancel := context.WithCancel(ctx)
			defer cancel()
			pool := failover.Transport
			failover.Transport = transportFunc(func(r *http.Request) (*http.Response, error) {
				lock.Lock()
				isOver := len(script) == 0
				lock.Unlock()
				if isOver {
					cancel()
					return nil, errors.New("connection refused")
				}
				return pool.RoundTrip(r)
			})
			_, _, err := client.BatchAPI.ExecuteBatch(call).BatchRequest(increments("a")).Execute()
			if !errors.Is(err, each.err) {
				t.Errorf("expected %v, got %v", each.err, err)
			}
			expect(t, 0, len(script))
			expect(t, each.keys, len(keys))
		})
	}
}

type transportFunc func(*http.Request) (*http.Response, error)

func (f transportFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
