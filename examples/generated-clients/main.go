package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strconv"
	"strings"

	"shop/raftcache"
)

// problem returns the type of an error response, such as "key-not-found", or else "".
func problem(err error) string {
	var response *raftcache.GenericOpenAPIError
	if !errors.As(err, &response) {
		return ""
	}
	document, _ := response.Model().(raftcache.ProblemDocument)
	return strings.TrimPrefix(document.Type, "urn:raftcache:problem:")
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	client, err := Connect()
	check(err)
	keys, ctx := client.KeysAPI, context.Background()

	// A Go string can hold any bytes. The client percent-encodes the key.
	_, err = keys.PutKey(ctx, "posters/1").Body("\x00\xff").Execute()
	check(err)
	value, read, err := keys.GetKey(ctx, "posters/1").Execute()
	check(err)
	fmt.Println(value) // [0 255]

	// Compare-and-set. The second write has an outdated ETag.
	update := keys.PutKey(ctx, "posters/1").Body("new").IfMatch(read.Header.Get("ETag"))
	_, err = update.Execute()
	check(err)
	_, err = update.Execute()
	fmt.Println(problem(err)) // precondition-failed

	// A lock.
	lock, err := keys.PutKey(ctx, "lock:restock").Body("me").IfNoneMatch("*").Ttl("30s").Execute()
	check(err)
	token, err := strconv.ParseInt(lock.Header.Get("Raftcache-Fencing-Token"), 10, 64)
	check(err)
	_, err = keys.DeleteKey(ctx, "lock:restock").FencingToken(token).Execute()
	check(err)

	// A counter that never falls below 0.
	_, err = keys.PutKey(ctx, "stock:{concert}").Body("2").Execute()
	check(err)
	left, _, err := keys.IncrementKey(ctx, "stock:{concert}").By(-1).Min(0).Execute()
	check(err)
	fmt.Println(left.Value) // 1
	_, _, err = keys.IncrementKey(ctx, "stock:{concert}").By(-5).Min(0).Execute()
	fmt.Println(problem(err)) // out-of-bounds

	// An atomic batch that records an order and takes its item, or does neither.
	order := raftcache.NewSetOperation("set")
	order.SetKey("order:{concert}:1042")
	order.SetValue("ann")
	order.SetIfAbsent(true)
	take := raftcache.NewIncrOperation("incr")
	take.SetKey("stock:{concert}")
	take.SetBy(-1)
	take.SetMin(0)
	sale := raftcache.NewBatchRequest([]raftcache.BatchOperation{{SetOperation: order}, {IncrOperation: take}})
	sale.SetAtomic(true)
	batch, _, err := client.BatchAPI.ExecuteBatch(ctx).BatchRequest(*sale).Execute()
	check(err)
	fmt.Println(batch.Results[0].Status, batch.Results[1].Status, batch.Results[1].GetCounter()) // created ok 0
}
