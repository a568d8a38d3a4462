// A program written for a Dapr sidecar, with Dapr's own JavaScript SDK; the gateway's side is checked by main.rs.
//
// usage: DAPR_HTTP_PORT=… [DAPR_API_TOKEN=…] node story.mjs MODULES

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'

const { DaprClient, CommunicationProtocolEnum, StateConcurrencyEnum } = createRequire(`${process.argv[2]}/`)('@dapr/dapr')
const client = new DaprClient({ communicationProtocol: CommunicationProtocolEnum.HTTP })

/** The SDK answers a refusal with an object that has it. */
function refused (answer, status) {
  assert.equal(JSON.parse(answer.error.message).status, status, answer.error.message)
}

async function publishes () {
  const publish = async (data, options) => assert.deepEqual(await client.pubsub.publish('pubsub', 'orders', data, options), {})
  await publish({ n: 1 }, { metadata: { partitionKey: 'customer-1' } })
  await publish('two')
  await publish({ specversion: '1.0', id: '3', source: 'urn:shop', type: 'shop.order', data: { n: 3 } })
  const bulk = [{ n: 4 }, 'five', { event: { n: 6 }, metadata: { partitionKey: 'customer-6' } }]
  assert.deepEqual(await client.pubsub.publishBulk('pubsub', 'orders', bulk), { failedMessages: [] })
  const some = await client.pubsub.publishBulk('pubsub', 'orders', [{ n: 7 }, { event: { n: 8 }, contentType: 'application/cloudevents+json' }])
  assert.deepEqual(some.failedMessages.map(({ message }) => message.event), [{ n: 8 }])
  refused(await client.pubsub.publish('nobody', 'orders', 'x'), 404)
}

async function keeps () {
  const { state } = client
  const store = 'statestore'
  const get = (key) => state.get(store, key)
  assert.deepEqual(await state.save(store, [{ key: 'a', value: { n: 1 } }, { key: 'b', value: 'text' }]), {})
  assert.deepEqual([await get('a'), await get('b'), await get('none')], [{ n: 1 }, 'text', ''])
  const [{ etag }, missing] = await state.getBulk(store, ['a', 'none'])
  assert.deepEqual(missing, { key: 'none' })
  assert.deepEqual(await state.save(store, [{ key: 'a', value: 2, etag }]), {})
  refused(await state.save(store, [{ key: 'a', value: 3, etag }]), 409)
  refused(await state.delete(store, 'a', { etag }), 409)
  const first = { concurrency: StateConcurrencyEnum.CONCURRENCY_FIRST_WRITE }
  refused(await state.save(store, [{ key: 'a', value: 3, options: first }]), 409)
  await state.transaction(store, [
    { operation: 'upsert', request: { key: 'c', value: [1, 2] } },
    { operation: 'delete', request: { key: 'a' } }
  ])
  assert.deepEqual([await get('a'), await get('c')], ['', [1, 2]])
  assert.deepEqual(await state.save(store, [{ key: 'short', value: 1 }], { metadata: { ttlInSeconds: 1 } }), {})
  assert.equal(await get('short'), 1)
  await new Promise((resolve) => setTimeout(resolve, 1100))
  assert.equal(await get('short'), '')
  assert.deepEqual(await state.delete(store, 'b'), {})
  await assert.rejects(state.query(store, { filter: {}, sort: [], page: { limit: 1 } }), /ERR_STATE_STORE_NOT_SUPPORTED/)
}

await client.start()
assert.equal(await client.health.isHealthy(), true)
assert.equal((await client.metadata.get()).id, 'shop')
await publishes()
await keeps()
await client.stop()
