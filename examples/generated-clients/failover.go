package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

var (
	ErrNotApplied     = errors.New("not applied")
	ErrOutcomeUnknown = errors.New("outcome unknown")
)

// Failover is an http.RoundTripper that applies each write at most once.
type Failover struct {
	Nodes          []*url.URL
	User, Password string
	Transport      http.RoundTripper
	turn           atomic.Int64 // selects the node
	clockOffset    atomic.Int64 // microseconds from the local clock to an acceptable date
}

func (f *Failover) RoundTrip(original *http.Request) (*http.Response, error) {
	path := original.URL.Path
	isRelease := original.Method == "POST" && strings.HasSuffix(path, "/release")
	isCovered := path == "/v1/batch" || strings.HasPrefix(path, "/v1/keys/") && !isRelease
	if !isCovered || original.URL.Query().Has("wait") {
		turn := f.turn.Load()
		response, err := f.send(original.Clone(original.Context()), turn)
		if err != nil || response.StatusCode >= 500 {
			f.turn.CompareAndSwap(turn, turn+1)
		}
		return response, err
	}
	ctx, cancel := context.WithTimeout(original.Context(), 30*time.Second)
	defer cancel()
	request := original.Clone(ctx)
	query := request.URL.Query()
	query.Set("timeout", "2s") // less than the limit of an attempt
	request.URL.RawQuery = query.Encode()
	isWrite := request.Method != "GET" && request.Method != "HEAD"
	isDated := isWrite && request.Header.Get("Idempotency-Key") == "" // keep the caller's key
	if isDated {
		f.setNewKey(request)
	}

	inDoubt := false // whether an earlier attempt may have been applied
	for number := 1; ; number++ {
		turn := f.turn.Load()
		response, results, sent, err := f.attempt(request, turn)
		// Go itself resends a request with an Idempotency-Key if a pooled connection fails.
		inDoubt = inDoubt || isWrite && sent > 1
		retry, recorded, unchanged, date := false, true, true, int64(0)
		for _, result := range results {
			switch code := result.Code; {
			case result.isLost():
				return nil, fmt.Errorf("%w: %v", ErrOutcomeUnknown, result)
			case result.Date != 0:
				date, recorded = result.Date, false
			case code < 400:
				unchanged = false
			case code == 408 || code == 503:
				retry = true
			case code == 500 || code == 504:
				retry, unchanged = true, false
			case code != 404 && code != 409 && code != 412 && code != 424:
				recorded = false
			}
		}
		if date != 0 {
			f.clockOffset.Store(date - time.Now().UnixMicro())
		}
		switch {
		case date != 0 && isDated && unchanged && !inDoubt:
			f.setNewKey(request) // safe only if no attempt can have been applied
		case retry || date != 0 && inDoubt:
			inDoubt = inDoubt || isWrite && sent > 0 && !unchanged
			f.turn.CompareAndSwap(turn, turn+1) // concurrent failures skip only one node
		case recorded || !inDoubt:
			return response, nil
		default:
			return nil, fmt.Errorf("%w: %v", ErrOutcomeUnknown, results)
		}

		select {
		case <-time.After(time.Duration(mathrand.Intn(50*number)) * time.Millisecond):
		case <-ctx.Done():
			if err == nil {
				err = fmt.Errorf("%v", results)
			}
			if inDoubt {
				return nil, fmt.Errorf("%w: %v", ErrOutcomeUnknown, err)
			}
			return nil, fmt.Errorf("%w: %v", ErrNotApplied, err)
		}
	}
}

func (f *Failover) setNewKey(request *http.Request) {
	key := make([]byte, 16)
	if _, err := rand.Read(key); err != nil {
		panic(err)
	}
	date := time.Now().UnixMicro() + f.clockOffset.Load()
	request.Header.Set("Idempotency-Key", hex.EncodeToString(key))
	request.Header.Set("Idempotency-Time", strconv.FormatInt(date, 10))
}

// result is the outcome of a request, or of one operation of a batch.
type result struct {
	Code   int
	Type   string
	Status any // a name in a batch, and otherwise a number
	Detail string
	Date   int64 `json:"time_us"` // an acceptable date, if the request's date was rejected
}

// isLost reports whether the result of an earlier attempt is no longer stored.
func (r result) isLost() bool {
	return r.Status == "result_discarded" || r.Status == "date_superseded" || strings.HasSuffix(r.Type, "-superseded")
}

// attempt returns the response, its results, and the number of times that the request may have been sent.
func (f *Failover) attempt(request *http.Request, turn int64) (*http.Response, []result, int, error) {
	ctx, cancel := context.WithTimeout(request.Context(), 3*time.Second)
	defer cancel()
	sent := 0
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent++ }}
	request = request.Clone(httptrace.WithClientTrace(ctx, trace))
	if request.GetBody != nil {
		request.Body, _ = request.GetBody() // cannot fail for the generated client's buffer
	}
	unknown := []result{{Code: 504}}
	response, err := f.send(request, turn)
	if err != nil {
		return nil, unknown, sent, err
	}
	body, err := io.ReadAll(response.Body)
	response.Body.Close()
	if err != nil {
		return nil, unknown, sent, err
	}
	response.Body = io.NopCloser(bytes.NewReader(body))

	single := result{Code: response.StatusCode}
	switch {
	case response.Header.Get("Content-Type") == "application/problem+json":
		json.Unmarshal(body, &single) // a response to HEAD has no body
	case single.Code >= 400: // from a proxy
		return nil, unknown, sent, errors.New(response.Status)
	case request.URL.Path == "/v1/batch":
		var batch struct{ Results []result }
		if err := json.Unmarshal(body, &batch); err != nil {
			return nil, unknown, sent, err
		}
		return response, batch.Results, sent, nil
	}
	return response, []result{single}, sent, nil
}

func (f *Failover) send(request *http.Request, turn int64) (*http.Response, error) {
	node := f.Nodes[turn%int64(len(f.Nodes))]
	request.URL.Scheme, request.URL.Host, request.Host = node.Scheme, node.Host, node.Host
	if f.Password != "" {
		request.SetBasicAuth(f.User, f.Password)
	}
	return f.Transport.RoundTrip(request)
}
